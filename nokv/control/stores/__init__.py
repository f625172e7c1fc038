"""What every store knows about the others from their heartbeats."""
