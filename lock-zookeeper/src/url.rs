//! Parses `zk://[user:password@]host[:port],…[/path][?auth=sasl]`.

use lock_core::backend::{
    parameter::advice_for_query,
    security::{needs_tls, without_tls_requests},
    tls::NEEDS_FEATURE,
    url::{Parts, decode},
};
#[cfg(feature = "tls-no-provider")]
use rustls::pki_types::ServerName;
use url::Url;

use crate::settings::{ZooKeeperConfig, is_name};

const DEFAULT_PORT: u16 = 2181;

/// The contents of a URL. It has no `Debug`, because of the password.
pub(crate) struct Target {
    /// `HOST:PORT` of each member.
    pub(crate) members: Vec<String>,
    pub(crate) login: Option<(String, String)>,
    /// The parameter `auth`.
    pub(crate) auth: Option<Auth>,
    /// The parent path of the prefix node, such as `/apps/x`; may be empty.
    pub(crate) chroot: String,
    #[cfg(feature = "tls-no-provider")]
    pub(crate) uses_tls: bool,
}

/// How a session authenticates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Auth {
    /// The `digest` scheme. It accepts any login, and the password is part of the identity.
    Digest,
    /// SASL with DIGEST-MD5. The servers check the password, and the identity is the user.
    Sasl,
}

impl Auth {
    /// Checks that the client can send this user name.
    pub(crate) fn check_user(self, user: &str) -> Result<(), &'static str> {
        // zookeeper-client quotes the name without escaping it.
        let needs_escape = |c: char| matches!(c, '"' | '\\') || c.is_control();
        if self == Self::Sasl && user.contains(needs_escape) {
            return Err("the user name must not contain quotes, backslashes or control characters");
        }
        Ok(())
    }
}

/// Parses a URL. The error does not repeat it, because it may contain a password.
pub(crate) fn parse(url: &str) -> Result<Target, String> {
    const WRONG_SCHEME: &str = "it must begin with `zk://`, or `zks://` for TLS";
    let parts = Parts::split(url).ok_or(WRONG_SCHEME)?;
    let uses_tls = match parts.scheme.to_ascii_lowercase().as_str() {
        "zk" if !needs_tls(parts.query) => false,
        "zk" | "zks" if cfg!(feature = "tls-no-provider") => true,
        "zk" | "zks" => return Err(format!("TLS {NEEDS_FEATURE}")),
        _ => return Err(WRONG_SCHEME.to_owned()),
    };
    if parts.fragment.is_some() {
        return Err("it contains a `#`; encode that as `%23`".to_owned());
    }
    if parts.path.contains(',') {
        return Err("its path has a comma; write the path once, after the last host, and a comma in it as `%2C`".to_owned());
    }
    let chroot = decode(parts.path.trim_end_matches('/'))?;
    if !chroot.split('/').skip(1).all(is_name) {
        return Err("its path is not a valid node path".to_owned());
    }
    let members = parts.hosts().map(|host| member(host, uses_tls));
    let members = members.collect::<Result<_, _>>()?;
    let auth = match without_tls_requests(parts.query).as_deref() {
        None | Some("") => None,
        Some("auth=digest") => Some(Auth::Digest),
        Some("auth=sasl") => Some(Auth::Sasl),
        Some(query) => {
            let advice = advice_for_query("ZooKeeper", &ZooKeeperConfig::default(), query);
            return Err(format!(
                "its parameters can only be `auth=digest` or `auth=sasl`{advice}"
            ));
        }
    };
    let login = parts.user_and_password()?;
    if let (Some(auth), Some((user, _))) = (auth, &login) {
        auth.check_user(user)?;
    }
    Ok(Target {
        members,
        login,
        auth,
        chroot,
        #[cfg(feature = "tls-no-provider")]
        uses_tls,
    })
}

/// Returns `HOST:PORT` of a member.
#[cfg_attr(not(feature = "tls-no-provider"), expect(unused_variables))]
fn member(host: &str, uses_tls: bool) -> Result<String, String> {
    let url = Url::parse(&format!("zk://{host}")).map_err(|error| error.to_string())?;
    let name = url.host_str().filter(|name| !name.is_empty());
    let name = name.ok_or("it names a member without a host")?;
    #[cfg(feature = "tls-no-provider")]
    if uses_tls && server_name(name).is_none() {
        return Err("a member's host is not a valid name for a certificate".to_owned());
    }
    Ok(format!("{name}:{}", url.port().unwrap_or(DEFAULT_PORT)))
}

/// Returns the TLS server name for `host`, or `None` if it is invalid.
#[cfg(feature = "tls-no-provider")]
pub(crate) fn server_name(host: &str) -> Option<ServerName<'static>> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_members_login_chroot_and_auth() {
        let target = parse("zk://me:p%40ss@a,b:1,[::1]:2/apps/x/").unwrap();
        assert_eq!(target.members, ["a:2181", "b:1", "[::1]:2"]);
        assert_eq!(target.chroot, "/apps/x");
        assert_eq!(target.login, Some(("me".into(), "p@ss".into())));
        assert_eq!(target.auth, None);
        let target = parse("ZK://me:p@a/x?auth=sasl").unwrap();
        assert_eq!(target.auth, Some(Auth::Sasl));
    }

    #[test]
    fn parse_errors_name_cause_without_password() {
        for (url, expected) in [
            ("http://:hunter2@a", "zk://"),
            ("hunter2", "zk://"),
            ("zk://me:hunter2@", "host"),
            ("zk://me:hunter2@a,,b", "host"),
            ("zk://me:hunter2@a:x", "port"),
            ("zk://me:hun#ter2@a", "#"),
            ("zk://me:hunter2?@a", "port"),
            ("zk://hunter2@a", "password"),
            ("zk://:hunter2@a", "name"),
            ("zk://m%22e:hunter2@a?auth=sasl", "quotes"),
            ("zk://me:hunter2@a?auth=hunter2", "auth=sasl"),
            ("zk://a/b//c", "path"),
            ("zk://a/../c", "path"),
            ("zk://a?x=hunter2", "parameters"),
            ("zk://a?auth=sasl&prefix=hunter2", "DISTLOCK_PREFIX"),
        ] {
            let error = parse(url).map(drop).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{url}: {error}"
            );
        }
    }
}
