"""Transactions across slots: rules 22 to 34 and 36 of docs/internals/protocol.md.

Two-phase commit with presumed abort (Mohan, Lindsay and Obermarck, 1986). The coordinator and the
participants are slots, so each of them is replicated and survives the loss of a node.

=================================  ==================================================
`transactions.transactions`        the entrance: steps, timers, and reports
`transactions.backlog`             the limit on a node's open coordinations (22)
`transactions.coordinator`         the home, up to the decision (22, 24, 25)
`transactions.one_step`            the commit in slots without other copies (36)
`transactions.ranges`              the home's validation of scanned ranges (33)
`transactions.decisions`           the home, after the decision (26 to 28)
`transactions.participant`         intents: `Lock`, `Finish`, `Inquire` (22, 26, 28)
`transactions.deferred`            when a `Finish` waits for another write (26)
`transactions.waiting`             how long a call waits for a lock (23)
`transactions.deadlocks`           which coordination may wait for which (24)
`transactions.pauses`              paused reads (29)
`transactions.delivery`            how a step reaches the primary of a slot
`transactions.failures`            what a refused caller is told
`replication.steps`                the messages
`replication.transaction_records`  intents and decisions as they are stored
`replication.locks`                the state of a participant
`replication.coordinations`        the state of a home, and its phases
`replication.loading`              both states after a takeover (32)
=================================  ==================================================

The last five are in `replication`, because gets, writes and takeovers need them.
"""
