//! The URL of a store, which may contain a password.

use std::fmt;

use serde::Deserialize;

/// The URL of a store. It may contain a password, so `Debug` and `Display` show only the scheme, the host and
/// the path.
#[derive(Clone, Default, Deserialize, Eq, PartialEq)]
#[serde(transparent)]
pub struct StoreUrl(String);

impl StoreUrl {
    /// Takes any text; it is checked when it is used.
    pub fn new(url: impl Into<String>) -> Self {
        Self(url.into())
    }

    /// The whole URL, with its password.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Its store, which is also the name of the section.
    pub(super) fn store(&self) -> Option<&'static str> {
        crate::store_of(&self.0)
    }

    /// Whether it uses TLS, so that certificates have an effect.
    pub(super) fn is_for_tls(&self) -> bool {
        let (scheme, _) = self.0.split_once(':').unwrap_or_default();
        let schemes = [
            "rediss",
            "rediss+sentinel",
            "rediss-sentinel",
            "rediss-cluster",
            "rediss+cluster",
            "redlocks",
            "valkeys",
            "postgres",
            "postgresql",
            "etcds",
            "zks",
        ];
        schemes.iter().any(|it| it.eq_ignore_ascii_case(scheme))
    }
}

impl From<&str> for StoreUrl {
    fn from(url: &str) -> Self {
        Self::new(url)
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = self.store().and_then(|_| ::url::Url::parse(&self.0).ok());
        let Some(url) = url else {
            return f.write_str(&with_several_hosts(&self.0).unwrap_or("…".to_owned()));
        };
        write!(f, "{}:", url.scheme())?;
        if url.path().contains('@') || url.cannot_be_a_base() {
            return f.write_str("…");
        }
        if let Some(host) = url.host_str() {
            write!(f, "//{host}")?;
            if let Some(port) = url.port() {
                write!(f, ":{port}")?;
            }
        }
        f.write_str(url.path())
    }
}

/// A URL with several hosts, without its secrets; `None` if it is invalid, since a password may be anywhere in
/// it.
fn with_several_hosts(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let rest = rest.split(['?', '#']).next()?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let hosts = authority.rsplit('@').next()?;
    let is_host = |host: &str| ::url::Url::parse(&format!("{scheme}://{host}")).is_ok();
    let is_plain = hosts.split(',').all(is_host) && !path.contains('@');
    is_plain.then(|| format!("{scheme}://{hosts}{path}"))
}

impl fmt::Debug for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreUrl({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_shown() {
        for url in [
            "redis://:hunter2@h/0",
            "redis://me:hunter2",
            "postgres://u:hun/ter2@h/d",
            "postgres://u:hunter2@h/d",
            "postgres://u@h/d?password=hunter2",
            "etcd://u:hunter2@a,b:2,c",
            "zks://u:hunter2@a,b:2/apps?auth=sasl",
            "redis+sentinel://u:hunter2@a/main?sentinel_password=hunter2",
            "hunter2",
            "hunter2:x",
            "mysql:hunter2",
        ] {
            let url = StoreUrl::new(url);
            let shown = format!("{url} {url:?}").replace("/", "");
            assert!(
                !shown.contains("hunter2") && !shown.contains("ter2@"),
                "{shown}"
            );
        }
        for (url, shown) in [
            ("redis://me:hunter2@host:7/0?x=y", "redis://host:7/0"),
            ("etcd://u:hun,ter2@a:1,b", "etcd://a:1,b"),
            (
                "postgres://u:hunter2@a:1,b:2/d?connect_timeout=2",
                "postgres://a:1,b:2/d",
            ),
            (
                "redis+sentinel://a:1,b:2/main?x=y",
                "redis+sentinel://a:1,b:2/main",
            ),
            ("etcd://u:hunter2,b", "…"),
        ] {
            assert_eq!(StoreUrl::new(url).to_string(), shown);
        }
    }
}
