"""What a node says of itself and others, how often, and when it says that its round is over."""
