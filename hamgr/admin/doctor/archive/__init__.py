"""The diagnostic archive: each node collects and redacts a part, and one node assembles them."""
