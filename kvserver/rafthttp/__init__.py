"""Transfers raft messages and databases between members, with etcd's protocol over HTTP/1.1
(spec/peer.md).

The receiver opens a stream with GET; the sender writes messages into the endless response. Two
kinds of streams in each direction make four long-lived connections for each pair of members.

    network.py          all other members: the interface for the event loop
    peer.py             one other member: chooses the stream for each message
    peer_urls.py        chooses which of a member's URLs to use
    stream_writer.py    a stream that another member has opened, with its queue
    stream_reader.py    keeps one stream open to another member and reads it
    pipeline.py         sends single messages by POST while there is no stream
    frames.py           the encoding of both kinds of streams
    http_client.py      the HTTP client for all requests to other members
    admission/          identifies members, and decides which may work together
    server.py           the peer port's /raft endpoints
    snapshot_sender.py, snapshot_receiver.py   send and receive whole databases
    row_frames.py       the format of a database that is sent between Keydeck members
    joining.py          the requests of a member that starts without data
    health_checker.py, version_monitor.py      periodic requests for the time and the version

Raft never waits for the network: a message that doesn't fit into its queue is dropped. Used only on
the event loop."""
