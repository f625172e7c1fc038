"""Parts of queues and of `work` that send no requests."""
