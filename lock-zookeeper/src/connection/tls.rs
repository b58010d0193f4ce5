//! Certificates, and why a TLS connection fails.

use std::{io, sync::Arc};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use lock_core::StoreError;
use rustls::{
    AlertDescription::{BadCertificate, CertificateRequired, CertificateUnknown, UnknownCA},
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use zookeeper_client::TlsOptions;

use crate::url::server_name;

/// The certificates for a `zks://` URL, in PEM format.
#[derive(Clone, Default)]
pub(crate) struct Certificates {
    /// The CA certificates to trust; `None` for those of the system.
    pub(crate) ca: Option<String>,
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
    /// Reads them all; nothing is sent. The process must have a crypto provider.
    pub(crate) fn read(&self) -> Result<Tls, String> {
        let system;
        let ca = match &self.ca {
            Some(pem) => pem,
            None => {
                system = system_roots()?;
                &system
            }
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(ca)?);
        let config = ClientConfig::builder().with_root_certificates(roots);
        let options = TlsOptions::new().with_pem_ca(ca);
        let mut options = options.map_err(|error| format!("the CA certificates: {error}"))?;
        let config = match &self.identity {
            Some((certificate, key)) => {
                let unusable = |error: String| format!("the key of the certificate: {error}");
                let own = PrivateKeyDer::from_pem_slice(key.as_bytes());
                let own = own.map_err(|error| unusable(error.to_string()))?;
                let config = config.with_client_auth_cert(certificates(certificate)?, own);
                let with_identity = options.with_pem_identity(certificate, key);
                options = with_identity.map_err(|error| unusable(error.to_string()))?;
                config.map_err(|error| unusable(error.to_string()))?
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
        Err(error) => Err(format!("a certificate cannot be read: {error}")),
    }
}

/// The CA certificates that this machine trusts, in PEM format, which zookeeper-client needs.
fn system_roots() -> Result<String, String> {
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
    /// Connects to a member; `None` if it fails before the handshake.
    pub(crate) async fn connect(&self, member: &str) -> Option<io::Result<TlsStream<TcpStream>>> {
        let (host, _) = member.rsplit_once(':')?;
        let name = server_name(host)?;
        let stream = TcpStream::connect(member).await.ok()?;
        Some(self.connector.connect(name, stream).await)
    }

    /// Finds out why a member cannot be reached over TLS, which zookeeper-client only logs.
    /// Returns `None` if TLS is not the reason.
    pub(crate) async fn refusal(&self, member: &str) -> Option<StoreError> {
        let stream = self.connect(member).await?;
        let probe = async {
            let mut stream = stream?;
            // A server may check the client's certificate after the handshake. It answers every command of four
            // letters, even one that is not allowed.
            stream.write_all(b"ruok").await?;
            stream.read_u8().await
        };
        let error = probe.await.err()?;
        let refused = error.get_ref().and_then(|error| error.downcast_ref());
        Some(match refused {
            Some(rustls::Error::AlertReceived(
                alert @ (BadCertificate | CertificateRequired | CertificateUnknown | UnknownCA),
            )) => StoreError::permanent(format!(
                "{member} wants a client certificate that it trusts ({alert:?})"
            )),
            Some(error) => {
                StoreError::permanent(format!("{member} cannot be reached by TLS: {error}"))
            }
            // It may just be starting.
            None => StoreError::transient(format!(
                "{member} ended a connection by TLS; is this its port for TLS? ({error})"
            )),
        })
    }
}
