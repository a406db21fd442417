"""The `hamgr` command: argument parsing and output. The operations are in `hamgr.client`."""
