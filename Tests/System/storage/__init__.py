"""Kills, backups, failing disks and power cuts."""
