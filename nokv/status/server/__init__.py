"""The HTTP server of a node: status page, JSON API, event stream, metrics and health probes.

It runs on a thread of the manifest process.

    service.py   the thread: reads the status files, updates the view of the cluster, starts the server
    api.py       the reply to each path
    http.py      HTTP/1.1 connections
    tokens.py    the tokens that requests need, if a token file is configured
"""
