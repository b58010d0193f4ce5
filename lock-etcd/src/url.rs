//! Parses `etcd://[user:password@]host[:port],…`.

use lock_core::backend::{
    parameter::advice_for_query,
    security::{needs_tls, without_tls_requests},
    tls::NEEDS_FEATURE,
    url::Parts,
};
use url::Url;

use crate::settings::EtcdConfig;

const DEFAULT_PORT: u16 = 2379;
const INVALID_MEMBER: &str = "a member must be `host` or `host:port`, without a path";

/// The contents of a URL. It has no `Debug`, because of the password.
pub(crate) struct Target {
    /// The HTTP or HTTPS address of each member.
    pub(crate) addresses: Vec<String>,
    pub(crate) login: Option<(String, String)>,
    #[cfg(feature = "tls-no-provider")]
    pub(crate) uses_tls: bool,
}

/// Parses a URL. The error does not repeat it, because it may contain a password.
pub(crate) fn parse(url: &str) -> Result<Target, String> {
    let parts =
        Parts::split_with_raw_password(url.trim_end_matches('/')).ok_or("it has no `://`")?;
    let transport = match parts.scheme.to_ascii_lowercase().as_str() {
        "etcd" if !needs_tls(parts.query) => "http",
        "etcd" | "etcds" if cfg!(feature = "tls-no-provider") => "https",
        "etcd" | "etcds" => return Err(format!("TLS {NEEDS_FEATURE}")),
        _ => return Err("it must begin with `etcd://` or `etcds://`".into()),
    };
    if let Some(query) = without_tls_requests(parts.query) {
        let advice = advice_for_query("etcd", &EtcdConfig::default(), &query);
        return Err(format!("it takes no parameters{advice}"));
    }
    if !parts.path.is_empty() || parts.fragment.is_some() {
        return Err(INVALID_MEMBER.into());
    }
    let addresses = parts.hosts().map(|host| address(transport, host.trim()));
    Ok(Target {
        login: parts.user_and_password()?,
        addresses: addresses.collect::<Result<_, _>>()?,
        #[cfg(feature = "tls-no-provider")]
        uses_tls: transport == "https",
    })
}

fn address(transport: &str, host: &str) -> Result<String, &'static str> {
    // In an HTTP URL, the parser would drop port 80 as the default.
    let url =
        Url::parse(&format!("etcd://{host}")).map_err(|_| "a member has an invalid address")?;
    let name = url.host_str().ok_or(INVALID_MEMBER)?;
    let port = url.port().unwrap_or(DEFAULT_PORT);
    Ok(format!("{transport}://{name}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_applies_default_port() {
        let addresses = |url| parse(url).unwrap().addresses;
        assert_eq!(addresses("etcd://h"), ["http://h:2379"]);
        assert_eq!(
            addresses("ETCD://u:p@a:1,b,[::1]:3/"),
            ["http://a:1", "http://b:2379", "http://[::1]:3"]
        );
        assert_eq!(addresses("etcd://h:80"), ["http://h:80"]);
    }

    #[test]
    fn parse_accepts_unencoded_password() {
        let target = parse("etcd://me:a#b/c?d@e%21@h").unwrap();
        assert_eq!(target.login, Some(("me".into(), "a#b/c?d@e!".into())));
        assert_eq!(target.addresses, ["http://h:2379"]);
    }
}
