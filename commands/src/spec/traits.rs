//! The properties of a command that determine how Gyre runs it. Unlike Redis's [flags](super::flags), they
//! are not reported by `COMMAND`.

bitflags::bitflags! {
    /// How a command interacts with its connection and with other commands.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Traits: u16 {
        /// Runs alone on its connection even if it names exactly one key, because it blocks or affects more
        /// than that key. Requests with several keys or none always run alone.
        const BARRIER = 1;
        /// Is never reported as slow, because its purpose is to wait.
        const LATENCY_EXEMPT = 1 << 1;
        /// Runs at once after `MULTI`, instead of being queued for `EXEC`.
        const SKIPS_MULTI_QUEUE = 1 << 2;
        /// May run on a RESP2 connection that has subscriptions.
        const ALLOWED_WHILE_SUBSCRIBED = 1 << 3;
        /// Changes the subscriptions of its connection.
        const CHANGES_SUBSCRIPTIONS = 1 << 4;
        /// Consists of several steps, and so runs as a transaction however many keys it names.
        const MULTI_STEP = 1 << 5;
        /// Publishes a message, which a read-only script must not do.
        const PUBLISHES = 1 << 6;
        /// Adds an element that another client may be waiting for, as in a job queue. The command starts only
        /// after the connection's earlier writes by other commands, which may hold the job's data.
        const SIGNALS = 1 << 7;
        /// Does not consume a preceding `CLIENT CACHING`, which then applies to a later command.
        const KEEPS_CACHING_OVERRIDE = 1 << 8;
        /// Reports or resets the diagnostics of one node, so `GYRE ALL` can run it on every node.
        const NODE_DIAGNOSTIC = 1 << 9;
        /// Changes its keys, although their key specs have the flag `RO` as in Redis.
        const WRITES_READ_ONLY_KEYS = 1 << 10;
        /// Causes `keymiss` for its read-write keys (flag `RW`), and not only for its read-only keys.
        const KEY_MISS_ON_WRITE = 1 << 11;
        /// Causes no `keymiss`, although it has read-only keys.
        const NO_KEY_MISS = 1 << 12;
        /// Has effects outside the cluster, so it never runs in a transaction, which may be repeated.
        const EXTERNAL = 1 << 13;
    }
}
