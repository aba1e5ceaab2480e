"""Files over HTTP and FTP."""
