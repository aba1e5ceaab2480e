"""Random commands, with the replies of redis-server as the truth."""
