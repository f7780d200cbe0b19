"""Backup and restore: save a consistent cut of a cluster, and create a new cluster from it."""
