//! The token with which the other servers of a Redlock have granted a lock.

use lock_core::FencingToken;

use crate::connection::server::Server;

/// Which servers are known to have a token.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Backing {
    /// Maybe only one, which may have missed later grants.
    Unknown,
    /// A majority has just renewed its grant.
    Majority,
}

/// What a request proposes to one server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct GivenToken {
    token: u64,
    /// The smallest token for a new grant.
    for_new_grant: u64,
}

impl GivenToken {
    /// A server must not confirm a token that may be older than one it has forgotten. Only while its votes do not
    /// count, it takes over the grants that have outlasted its restart with their exact tokens.
    pub(crate) fn new(token: FencingToken, backing: Backing, server: &Server) -> Self {
        let token = token.as_u64();
        let is_exact = backing == Backing::Majority && server.check_uptime().is_err();
        let for_new_grant = match server.standing() {
            Some(standing) if !is_exact => token.max(standing.smallest_new_token()),
            _ => token,
        };
        Self {
            token,
            for_new_grant,
        }
    }

    /// The arguments 4 and 5 of acquire_above.lua.
    pub(crate) fn arguments(self) -> [u64; 2] {
        [self.token, self.for_new_grant]
    }
}
