//! The version of a member. Only the `srvr` command reports it, which is allowed by default ("The Four Letter Words"
//! in the administrator's guide).

use std::fmt;

use lock_core::backend::timeout;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use crate::builder::ZooKeeperLockBuilder;

/// The major, minor and patch version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version([u32; 3]);

impl Version {
    /// Queries a member's version. Returns `None` if the member does not report it.
    pub(crate) async fn of(member: &str, options: &ZooKeeperLockBuilder) -> Option<Self> {
        let asked = async {
            #[cfg(feature = "tls-no-provider")]
            if let Some(tls) = &options.tls {
                return Self::ask(tls.connect(member).await?.ok()?).await;
            }
            Self::ask(TcpStream::connect(member).await.ok()?).await
        };
        timeout(options.settings.operation_timeout, asked)
            .await
            .ok()?
    }

    async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<Self> {
        const MAX_LINE: u64 = 1024;
        stream.write_all(b"srvr").await.ok()?;
        let mut lines = BufReader::new(stream.take(MAX_LINE)).lines();
        Self::parse(&lines.next_line().await.ok()??)
    }

    fn parse(line: &str) -> Option<Self> {
        let text = line.strip_prefix("Zookeeper version: ")?;
        let mut numbers = text.split(|c: char| !c.is_ascii_digit());
        let mut next = || numbers.next()?.parse().ok();
        Some(Self([next()?, next()?, next()?]))
    }

    /// Whether a follower stores what it has missed before it confirms a new leader (ZOOKEEPER-4785). Otherwise it
    /// may confirm those writes first, and the leader then waits in vain until `initLimit` has passed.
    pub(crate) fn syncs_in_order(self) -> bool {
        (Self([3, 8, 4])..Self([3, 9, 0])).contains(&self) || self >= Self([3, 9, 2])
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_in_order_since_3_8_4_and_3_9_2() {
        let versions = [
            ("3.5.10", false),
            ("3.8.3", false),
            ("3.8.4", true),
            ("3.8.10", true),
            ("3.9.1", false),
            ("3.9.2", true),
            ("3.10.0", true),
        ];
        for (text, is_fixed) in versions {
            let line = format!("Zookeeper version: {text}-9316c2a, built on 2024-02-12 22:16 UTC");
            let version = Version::parse(&line).unwrap();
            assert_eq!(version.to_string(), text);
            assert_eq!(version.syncs_in_order(), is_fixed, "{text}");
        }
    }

    #[test]
    fn parse_returns_none_if_srvr_is_denied() {
        let refusal = "srvr is not executed because it is not in the whitelist.";
        assert_eq!(Version::parse(refusal), None);
    }
}
