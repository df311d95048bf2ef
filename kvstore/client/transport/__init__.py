"""Transports for requests: blocking sockets, asyncio streams, or calls within this process.

                           blocking            asyncio                 both
    the transport          sockets             streams, in_process
    unused connections     socket_pool
    one connection         socket_connection   stream_connection       greeting, epochs
    connecting             connecting          dialling                names
    waiting for a node     fifo_semaphore      flow_control, permits   queueing
    waiting for replies    polling             deliveries              failover, probes, silence
    TLS                    tls_socket
    watches                socket_links        stream_links            watch_decoder

`docs/internals/architecture.md` lists their mechanisms.
"""
