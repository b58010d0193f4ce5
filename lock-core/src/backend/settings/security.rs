//! Interprets the security parameters of other drivers' URLs. They can only raise a connection's protection.

use super::{
    parameter::{Ignored, normalize},
    url::decode,
};

/// A connection's security level, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// TLS, with any certificate.
    Encrypted,
    /// TLS, with a trusted certificate for any name.
    TrustedCa,
    /// TLS, with a trusted certificate for the host.
    Verified,
}

/// What a security parameter requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// The parameter only tunes or weakens TLS.
    Nothing,
    /// The parameter requires this protection.
    Tls(Protection),
    /// The driver does not support the parameter, and this protection is the closest match.
    Approximately(Protection),
    /// The parameter names a CA file.
    Ca,
    /// A check for revoked certificates, for which there is no substitute.
    Revocation,
}

/// Substrings of parameter names that concern security.
const SECURITY_NAMES: &str =
    "ssl tls encrypt secure channelbinding gssencmode requireauth requirepeer verifyserver";
/// Substrings of parameter names that tune or weaken TLS.
const TUNING_NAMES: &str = "sni negotiation compression factory keylog maxprotocol password timeout insecure skip \
    disable allowinvalid";
/// Values that require nothing. rustls supports no version before TLS 1.2.
const PERMISSIVE_VALUES: &str = "0 false no off none certnone disable disabled allow prefer preferred \
    acceptinvalidcerts tlsv1 tlsv11 tlsv12";
/// Names that select the kind of connection.
const SWITCHES: &str =
    "ssl tls usessl usetls requiressl sslrequire sslenabled sslmode encrypt secure";
/// Substrings of parameter names that require server authentication, which channel binding also provides.
const VERIFICATION_NAMES: &str =
    "verif channelbinding sslaccept certreqs checkhostname rejectunauthorized";
/// Names of a CA file.
const CA_FILES: &str = "sslrootcert sslca sslcacerts";
/// Names of a client certificate. A server that needs it refuses the connection by itself.
const IDENTITIES: &str = "sslidentity sslcert sslkey sslcertfile sslkeyfile";

impl Demand {
    /// Classifies a decoded parameter. Returns `None` if it does not concern security.
    pub fn of(name: &str, value: &str) -> Option<Self> {
        let (name, value) = (normalize(name), normalize(value));
        let is_in = |list: &str, word: &str| list.split(' ').any(|it| it == word);
        let has_part = |list: &str| list.split(' ').any(|part| name.contains(part));
        if !has_part(SECURITY_NAMES) {
            return None;
        }
        Some(
            if has_part(TUNING_NAMES) || value.is_empty() || is_in(PERMISSIVE_VALUES, &value) {
                Self::Nothing
            } else if is_in(SWITCHES, &name) {
                Self::of_switch(&value)
            } else if has_part(VERIFICATION_NAMES) {
                Self::Tls(Protection::Verified)
            } else if is_in(CA_FILES, &name) {
                Self::Ca
            } else if is_in(IDENTITIES, &name) {
                Self::Approximately(Protection::Encrypted)
            } else if name.starts_with("sslcrl") {
                Self::Revocation
            } else {
                Self::Approximately(Protection::Verified)
            },
        )
    }

    fn of_switch(value: &str) -> Self {
        match value {
            "1"
            | "true"
            | "yes"
            | "on"
            | "require"
            | "required"
            | "noverify"
            | "skipverify"
            | "rejectunauthorizedfalse" => Self::Tls(Protection::Encrypted),
            "verifyca" => Self::Tls(Protection::TrustedCa),
            "verifyfull" | "verifyidentity" | "rejectunauthorizedtrue" => {
                Self::Tls(Protection::Verified)
            }
            _ => Self::Approximately(Protection::Verified),
        }
    }

    /// Classifies a `name=value` of a query.
    fn of_encoded(parameter: &str) -> Option<Self> {
        let (name, value) = parameter.split_once('=')?;
        Self::of(&decode(name).ok()?, &decode(value).ok()?)
    }
}

/// Whether any parameter of a query needs TLS.
pub fn needs_tls(query: Option<&str>) -> bool {
    let mut demands = query
        .unwrap_or_default()
        .split('&')
        .filter_map(Demand::of_encoded);
    demands.any(|demand| demand != Demand::Nothing)
}

/// For a store whose TLS always verifies the server: returns the query without the parameters that TLS fulfills.
pub fn without_tls_requests(query: Option<&str>) -> Option<String> {
    let parameters = query?.split('&');
    let rest = parameters.filter(|it| !matches!(Demand::of_encoded(it), Some(Demand::Tls(_))));
    let rest = Vec::from_iter(rest);
    (!rest.is_empty()).then(|| rest.join("&"))
}

/// All demands of a URL, for a store that has several TLS modes.
#[derive(Default)]
pub struct Demands {
    /// The strongest protection, and the parameter that asks for it.
    strongest: Option<(Protection, String)>,
    /// The CA file.
    pub ca: Option<String>,
    /// The parameters that are ignored or only approximated.
    pub ignored: Vec<Ignored>,
}

impl Demands {
    /// Adds a parameter. Pass its name from [`shown_name`](super::parameter::shown_name).
    ///
    /// # Errors
    ///
    /// Fails if the demand cannot be met.
    pub fn add(&mut self, demand: Demand, name: String, value: &str) -> Result<(), String> {
        if matches!(demand, Demand::Nothing | Demand::Approximately(_)) {
            // The store meets the demand as well as it can, so the value decides nothing more.
            self.ignored.push(Ignored::new(&name, "", None));
        }
        let protection = match demand {
            Demand::Nothing => return Ok(()),
            Demand::Tls(protection) | Demand::Approximately(protection) => protection,
            Demand::Ca => {
                self.ca = Some(value.to_owned());
                // The store raises its mode for this CA, unless the URL names one that verifies.
                Protection::Encrypted
            }
            Demand::Revocation => {
                return Err(format!(
                    "its parameter {name:?} asks for a revocation check, which the driver does not support; remove it"
                ));
            }
        };
        self.strongest = self.strongest.take().max(Some((protection, name)));
        Ok(())
    }

    /// Returns the demanded protection with its parameter, if it exceeds that of the `current` mode.
    ///
    /// # Errors
    ///
    /// Fails if a parameter needs TLS, but the same URL disables it.
    pub fn above(
        &self,
        current: Option<Protection>,
        url_disables_tls: bool,
    ) -> Result<Option<&(Protection, String)>, String> {
        match &self.strongest {
            Some((_, name)) if url_disables_tls => Err(format!(
                "its parameter {name:?} needs TLS, which its SSL mode turns off; remove one of them"
            )),
            strongest => Ok(strongest.as_ref().filter(|(it, _)| Some(*it) > current)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn needs_tls_ignores_tuning_and_permissive_values() {
        let demands = "ssl=true useSSL=1 tls=skip-verify ssl_mode=require channel_binding=require \
            gssencmode=require require_auth=scram-sha-256 sslaccept=strict sslcrl=revoked.pem \
            ssl_cert_reqs=CERT_REQUIRED ssl_min_protocol_version=TLSv1.3 a=b&%73sl=%31";
        for query in demands.split_whitespace() {
            assert!(needs_tls(Some(query)), "{query}");
        }
        let others = "ssl=False ssl= channel_binding=prefer gssencmode=disable sslsni=1 sslnegotiation=direct \
            ssl_cert_reqs=CERT_NONE tlsInsecure=true ssl_min_protocol_version=TLSv1.2 timeout=5 ssl_disabled=true";
        for query in others.split_whitespace() {
            assert!(!needs_tls(Some(query)), "{query}");
        }
    }
}
