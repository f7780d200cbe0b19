"""Traffic spikes from open-loop clients, on nodes with a finite service rate (O1 to O9)."""
