//! Splits URLs with several hosts, which the `url` crate rejects, and prints URLs without secrets.

use percent_encoding::percent_decode_str;

/// The parts of `scheme://authority/path?query#fragment`, still percent-encoded.
///
/// It has no `Debug`, because any part may contain a password.
#[derive(Clone, Copy)]
pub struct Parts<'a> {
    /// The scheme, in its original case.
    pub scheme: &'a str,
    /// The login and the hosts: `user:password@h1:1,h2:2`.
    pub authority: &'a str,
    /// Empty, or starts with a slash.
    pub path: &'a str,
    /// The text after the `?`.
    pub query: Option<&'a str>,
    /// The text after the `#`.
    pub fragment: Option<&'a str>,
}

impl<'a> Parts<'a> {
    /// Splits `url` as RFC 3986 does. Returns `None` if it has no `://`.
    pub fn split(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        Some(Self::split_after(scheme, rest, 0))
    }

    /// Like [`split`](Self::split), but the login extends to the last `@`, so that a password may
    /// contain `/`, `?` and `#`. This suits URLs that have no other use for `@`.
    pub fn split_with_raw_password(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let login_end = rest.rfind('@').unwrap_or(0);
        Some(Self::split_after(scheme, rest, login_end))
    }

    /// Like [`split`](Self::split), but each host may have its own fragment, as in
    /// `h1#insecure,h2#insecure/path`.
    pub fn split_with_host_fragments(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let hosts_end = rest.find(['/', '?']).unwrap_or(rest.len());
        Some(Self::split_after(scheme, rest, hosts_end))
    }

    /// Splits `rest`, ignoring delimiters in its first `skip` bytes.
    fn split_after(scheme: &'a str, rest: &'a str, skip: usize) -> Self {
        let end = rest[skip..].find(['/', '?', '#']);
        let (authority, rest) = rest.split_at(end.map_or(rest.len(), |end| skip + end));
        let (rest, fragment) = split_optional(rest, '#');
        let (path, query) = split_optional(rest, '?');
        Self {
            scheme,
            authority,
            path,
            query,
            fragment,
        }
    }

    /// Returns the text before the last `@` of the authority.
    pub fn login(&self) -> Option<&'a str> {
        self.authority.rsplit_once('@').map(|(login, _)| login)
    }

    /// Returns each `host[:port]`. There is at least one, which may be empty.
    pub fn hosts(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let start = self.authority.rfind('@').map_or(0, |at| at + 1);
        self.authority[start..].split(',')
    }

    /// Returns this URL with `host` as its only host, which an ordinary parser can read.
    pub fn with_host(&self, host: &str) -> String {
        let Self { scheme, path, .. } = self;
        let login = self.login().map_or(String::new(), |it| format!("{it}@"));
        let query = self.query.map_or(String::new(), |it| format!("?{it}"));
        let fragment = self.fragment.map_or(String::new(), |it| format!("#{it}"));
        format!("{scheme}://{login}{host}{path}{query}{fragment}")
    }

    /// Returns the decoded user and password, if there is a login.
    ///
    /// # Errors
    ///
    /// Fails if the user or the colon is missing, each host has the login, or either part is not UTF-8.
    pub fn user_and_password(&self) -> Result<Option<(String, String)>, &'static str> {
        match self.login().map(|login| login.split_once(':')) {
            None => Ok(None),
            Some(None) => Err("a user needs a password: `user:password@`"),
            Some(Some(("", _))) => Err("the user name is empty"),
            Some(Some((user, password)))
                if password
                    .split_once('@')
                    .is_some_and(|(_, it)| it.contains(&format!(",{user}:"))) =>
            {
                Err("write the login once, before the first host")
            }
            Some(Some((user, password))) => Ok(Some((decode(user)?, decode(password)?))),
        }
    }

    /// Whether a `/`, `?` or `#` in the password seems to have ended the authority early.
    fn has_cut_password(&self) -> bool {
        let first_parameter = self.query.and_then(|query| query.split('=').next());
        let mut parts = [Some(self.path), first_parameter, self.fragment].into_iter();
        parts.any(|part| part.is_some_and(|part| part.contains('@')))
    }
}

/// Splits `host[:port]`, where the host may be an IPv6 address in brackets.
pub fn split_port(address: &str) -> (&str, Option<&str>) {
    match address.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (address, None),
    }
}

/// Percent-decodes `text`. A `%` without two hexadecimal digits stands for itself.
///
/// # Errors
///
/// Fails if the result is not UTF-8.
pub fn decode(text: &str) -> Result<String, &'static str> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded
        .map(String::from)
        .map_err(|_| "a percent-encoded part is not UTF-8")
}

/// Whether `url` has one of `schemes`, in any case.
pub fn has_scheme(url: &str, schemes: &[&str]) -> bool {
    url.split_once(':')
        .is_some_and(|(scheme, _)| schemes.iter().any(|it| it.eq_ignore_ascii_case(scheme)))
}

/// Returns the scheme, hosts and path of `url`, or `…` if it is malformed: a password could then be
/// anywhere in it.
pub fn redact(url: &str) -> String {
    let parts = match (Parts::split(url), url.split_once(':')) {
        (Some(parts), _) => parts,
        // Without `//`, other text before a colon may be a secret.
        (None, Some((scheme, rest))) if has_scheme(url, &["memory", "sqlite", "unix"]) => {
            if !rest.starts_with('/') {
                return format!("{}:…", scheme.to_ascii_lowercase());
            }
            Parts::split_after(scheme, rest, 0)
        }
        _ => return "…".to_owned(),
    };
    let is_scheme = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    if !parts.scheme.chars().all(is_scheme)
        || !parts.hosts().all(is_address)
        || parts.has_cut_password()
        || url.contains(char::is_control)
    {
        return "…".to_owned();
    }
    let hosts = parts.hosts().collect::<Vec<_>>().join(",");
    let slashes = if hosts.is_empty() { "" } else { "//" };
    let scheme = parts.scheme.to_ascii_lowercase();
    format!("{scheme}:{slashes}{hosts}{}", parts.path)
}

fn is_address(address: &str) -> bool {
    let (host, port) = split_port(address.trim());
    let is_host = match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(ip) => ip.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.contains([':', '[', ']', ' ']),
    };
    is_host && port.is_none_or(|port| port.is_empty() || port.parse::<u16>().is_ok())
}

fn split_optional(text: &str, delimiter: char) -> (&str, Option<&str>) {
    text.split_once(delimiter)
        .map_or((text, None), |(before, after)| (before, Some(after)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_uses_first_delimiters() {
        let parts = Parts::split("Zk://me:p@w,d@a:1,[::1]/x/y?k=/?#f?#").unwrap();
        assert_eq!((parts.scheme, parts.login()), ("Zk", Some("me:p@w,d")));
        assert!(parts.hosts().eq(["a:1", "[::1]"]));
        assert_eq!(
            (parts.path, parts.query, parts.fragment),
            ("/x/y", Some("k=/?"), Some("f?#"))
        );
        assert!(Parts::split("zk://").unwrap().hosts().eq([""]));
        assert!(Parts::split("zk:a").is_none());
    }

    #[test]
    fn with_host_keeps_other_parts() {
        let parts = Parts::split("x://u:p@a,b:2/d?k=v#f").unwrap();
        assert_eq!(parts.with_host("b:2"), "x://u:p@b:2/d?k=v#f");
        assert_eq!(Parts::split("x://a,b").unwrap().with_host("a"), "x://a");
    }

    #[test]
    fn user_and_password_are_percent_decoded() {
        let login = |url| {
            Parts::split_with_raw_password(url)?
                .user_and_password()
                .ok()?
        };
        for (url, user, password) in [
            ("x://m%65:%C3%a9:@h", "me", "é:"),
            ("x://me:a/b?c#d@e@h/", "me", "a/b?c#d@e"),
            ("x://me:%%4%+1%é%41%@h", "me", "%%4%+1%éA%"),
        ] {
            assert_eq!(login(url), Some((user.into(), password.into())));
        }
        for url in ["x://h", "x://me@h", "x://:p@h", "x://me:%ff@h"] {
            assert_eq!(login(url), None, "{url}");
        }
    }

    #[test]
    fn redact_keeps_only_scheme_hosts_and_path() {
        for (url, expected) in [
            ("REDIS://me:hunter2@host:7/0?x=y", "redis://host:7/0"),
            ("etcd://u:hun,ter2@a:1,[::1]", "etcd://a:1,[::1]"),
            ("postgres://a:1,b:2/d?password=a@b", "postgres://a:1,b:2/d"),
            ("redis+sentinel://a,b/main?x=y", "redis+sentinel://a,b/main"),
            ("sqlite:///a/b.db", "sqlite:/a/b.db"),
            ("sqlite:/a/b.db?x=y", "sqlite:/a/b.db"),
            ("sqlite:b.db", "sqlite:…"),
        ] {
            assert_eq!(redact(url), expected);
        }
    }

    #[test]
    fn redact_hides_malformed_url() {
        for url in [
            "redis://me:hunter2",
            "postgres://u:12/hunter2@h/d",
            "etcd://u:12#hunter2@h",
            "etcd://u:12?hunter2@h",
            "etcd://u:hunter2,b",
            "me:hunter2@redis://h",
            "hunter2",
            "hunter2:x",
            "mysql:hunter2",
        ] {
            assert_eq!(redact(url), "…", "{url}");
        }
    }
}
