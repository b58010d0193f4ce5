//! Certificates, and why a connection by TLS fails.

use std::sync::Arc;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use lock_core::StoreError;
use rustls::{
    AlertDescription::{BadCertificate, CertificateRequired, CertificateUnknown, UnknownCA},
    ClientConfig, RootCertStore,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use zookeeper_client::TlsOptions;

/// The certificates for a `zks://` URL, in PEM form.
#[derive(Clone, Default)]
pub(crate) struct Certificates {
    /// The authorities to trust; `None` for those of the system.
    pub(crate) authorities: Option<String>,
    /// A certificate and its key.
    pub(crate) identity: Option<(String, String)>,
}

/// The same certificates, for the sessions and for a test connection that finds out why they fail.
#[derive(Clone)]
pub(crate) struct Tls {
    pub(crate) options: TlsOptions,
    connector: TlsConnector,
}

impl Certificates {
    /// Reads them all; nothing is sent.
    pub(crate) fn read(&self) -> Result<Tls, String> {
        if CryptoProvider::get_default().is_none() {
            // zookeeper-client uses the provider of the process, and panics if there is none.
            let _ = ring::default_provider().install_default();
        }
        let of_system;
        let authorities = match &self.authorities {
            Some(pem) => pem,
            None => {
                of_system = system_authorities()?;
                &of_system
            }
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(authorities)?);
        let config = ClientConfig::builder().with_root_certificates(roots);
        let options = TlsOptions::new().with_pem_ca(authorities);
        let mut options = options.map_err(|why| format!("the CA certificates: {why}"))?;
        let config = match &self.identity {
            Some((certificate, key)) => {
                let unusable = |why: String| format!("the key of the certificate: {why}");
                let own = PrivateKeyDer::from_pem_slice(key.as_bytes());
                let own = own.map_err(|why| unusable(why.to_string()))?;
                let config = config.with_client_auth_cert(certificates(certificate)?, own);
                let with_identity = options.with_pem_identity(certificate, key);
                options = with_identity.map_err(|why| unusable(why.to_string()))?;
                config.map_err(|why| unusable(why.to_string()))?
            }
            None => config.with_no_client_auth(),
        };
        Ok(Tls {
            options,
            connector: TlsConnector::from(Arc::new(config)),
        })
    }
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    match all {
        Ok(all) if !all.is_empty() => Ok(all),
        Ok(_) => Err("there is no certificate in PEM form".to_owned()),
        Err(why) => Err(format!("a certificate cannot be read: {why}")),
    }
}

/// The authorities that this machine trusts, in PEM form, which zookeeper-client needs.
fn system_authorities() -> Result<String, String> {
    let found = rustls_native_certs::load_native_certs();
    if found.certs.is_empty() {
        return Err("the system has no trusted CA certificates; specify one".to_owned());
    }
    let pem = found.certs.iter().map(|certificate| {
        let text = BASE64_STANDARD.encode(certificate);
        format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
    });
    Ok(pem.collect())
}

impl Tls {
    /// Why a member cannot be reached by TLS, which zookeeper-client only logs. `None` when TLS is not the reason.
    pub(crate) async fn refusal(&self, member: &str) -> Option<StoreError> {
        let (host, _) = member.rsplit_once(':')?;
        let name = server_name(host)?;
        let stream = TcpStream::connect(member).await.ok()?;
        let asked = async {
            let mut stream = self.connector.connect(name, stream).await?;
            // A server may check the client's certificate after the handshake. It answers every command of four
            // letters, even one that is not allowed.
            stream.write_all(b"ruok").await?;
            stream.read_u8().await
        };
        let why = asked.await.err()?;
        let refused = why.get_ref().and_then(|why| why.downcast_ref());
        Some(match refused {
            Some(rustls::Error::AlertReceived(
                alert @ (BadCertificate | CertificateRequired | CertificateUnknown | UnknownCA),
            )) => StoreError::permanent(format!(
                "{member} wants a client certificate that it trusts ({alert:?})"
            )),
            Some(why) => StoreError::permanent(format!("{member} cannot be reached by TLS: {why}")),
            // It may just be starting.
            None => StoreError::transient(format!(
                "{member} ended a connection by TLS; is this its port for TLS? ({why})"
            )),
        })
    }
}

/// The name that a certificate must have; `None` if no certificate can have it.
pub(crate) fn server_name(host: &str) -> Option<ServerName<'static>> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).ok()
}
