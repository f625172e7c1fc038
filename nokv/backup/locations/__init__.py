"""Where the files of a backup are kept. All other modules reach them through a `Location`.

location   the interface, and what all kinds of storage share
local      a directory of this machine
s3         a bucket of an S3-compatible server; needs the extra `s3`
threads    calls that can be cancelled, and parallel reads
cipher     the format of encrypted files; needs the extra `encryption` or `s3`
address    turns a path or URL and a key file into a location
"""
