"""The status of a node and its cluster: metrics, HTTP API, status page, and the assessment of the cluster's health.

Each process of a node writes its counters into a status file in the run directory, once a second. The file is mapped
into memory, so writing it never waits, and its last content stays readable when the process is busy, stopped or dead. A
thread of the manifest process reads the files and serves the results:

    all processes  --status files-->   node_monitor.py   states, rates and a summary of this node
    manifest       --ClusterState-->   view.py           this node and all others, with their summaries
    view.py        ---------------->   server/           /api/v1/*, /metrics, health probes, the status page

The manifest sends the summary to the other nodes in its heartbeats, so that every node can show the whole cluster.

    status_file.py     format of the status files; process_status.py: their content; buckets.py: latency histograms
    cluster_state.py   what the manifest knows about the cluster
    health.py          HEALTHY, DEGRADED or UNAVAILABLE, and why; problems.py: problems that a node reports
    answers.py         whether a node without a status is down; data_format.py: the data format in use
    silence.py         whether a node that hears no heartbeats is cut off itself
    replication.py     whether all regions have their wanted voters, and the progress of copies
    events.py          events such as a new leader or a node that is down
    history.py         the last six minutes, for the charts of the status page
    registry.py        the metrics of workers and the manifest, and how to add one
    metrics.py         the text for Prometheus

- The request paths of the processes only increment integers. Text is formatted on the status thread, never on the
  manifest's Raft loop.
- Nothing here changes the cluster. The HTTP server accepts only GET and HEAD.
"""
