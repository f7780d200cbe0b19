"""Self-healing: the controller's leader monitors all nodes and repairs one step at a time."""
