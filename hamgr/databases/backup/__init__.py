"""What the backups of all databases share. Each product's package calls its own programs."""
