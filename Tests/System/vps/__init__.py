"""The guides in an emulated VPS with systemd and Docker."""
