"""Authentication, authorization and the audit log for all ports of a node."""
