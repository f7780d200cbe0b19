"""Scripts that generate parts of the documentation. They are not part of the distribution."""
