"""The requests with which a queue adds, claims, schedules and sweeps its jobs.

The parts that send no requests, such as the evaluation of cron expressions, are in recipes/jobs/.

histories    keeps the first due time and the last error of a job that moves
job_writes   adds, moves and removes one job
job_keys     puts and cancels jobs by their key
schedules    stores schedules, and adds their next jobs
sweeping     repairs the labels and histories that other workers have left
search       finds free jobs in a transaction
listing      offers the jobs of another region to the leader
claiming     chooses among these ways, and claims the jobs
inspection   counts and lists the jobs
outcomes     finds a job by its id, and waits for its end
deaths       brings the dead jobs to the program's hook
"""
