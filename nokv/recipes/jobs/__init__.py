"""Parts of queues and of `work` that send no requests.

The parts that send requests are in recipes/_async/jobs/, because `ops/unasync.py` must generate a copy of them for
threads. Look there for how jobs are added, claimed and scheduled.
"""
