"""Programs that speak to Redis use the cluster through this gateway: `kvstore redis`.

A gateway is a client of the cluster beside the application. It runs commands in memory, one after
the other, and commits them in groups:

==================  ========================================================================
`session`           one connection: requests and answers
`session_commands`  the commands that a session carries out itself, such as MULTI and SCAN
`commands`          all others: one function for each
`transaction`       what a command reads and writes
`attempts`          reads what a command has missed
`units`, `groups`   which commands run together
`partition`         commits groups on condition, and hears the other gateways
`containers`        lists, hashes, sets and sorted sets, on the trees of `tree`
`records`           how all of it lies in the store
==================  ========================================================================
"""
