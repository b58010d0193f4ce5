//! A Lua script that a connection can run.

/// A script, and the hash by which the server knows it.
#[derive(Debug)]
pub(crate) struct Lua {
    pub(crate) text: String,
    pub(crate) sha: String,
    pub(crate) only_reads: bool,
    /// Whether it may grant or renew a lock, so that replicas may have to acknowledge it.
    pub(crate) grants: bool,
    /// Whether it may make a grant that no other server of a Redlock has made. In a server without a vote, nobody would
    /// release that grant, and it would keep the holder from restoring its own.
    pub(crate) needs_vote: bool,
}
