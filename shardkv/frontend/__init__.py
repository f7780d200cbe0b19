"""What the HTTP and gRPC APIs share: a store limited to one user's permissions, and errors."""
