//! A mock server that speaks each store's handshake, until the client sends its credentials or its first request.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    sync::Arc,
};

use rustls::{
    ServerConfig, ServerConnection, Stream,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

/// A server with one certificate, or without TLS.
pub(super) struct MockServer(Option<ServerConfig>);

impl MockServer {
    pub(super) const PLAINTEXT: Self = Self(None);

    pub(super) fn with((certificate, key): (Vec<u8>, Vec<u8>)) -> Self {
        let chain = vec![CertificateDer::from_pem_slice(&certificate).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(&key).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap();
        Self(Some(
            config
                .with_no_client_auth()
                .with_single_cert(chain, key)
                .unwrap(),
        ))
    }

    /// Succeeds if the client of `store` trusts this server. Returns the client's SNI host name if it has used TLS.
    pub(super) fn handshake(
        &self,
        store: &str,
        mut client: TcpStream,
    ) -> io::Result<Option<String>> {
        let starts_tls = match store {
            "postgres" => self.postgres_handshake(&mut client)?,
            "mysql" => self.mysql_handshake(&mut client)?,
            _ => {
                /// The first byte of a handshake record (RFC 8446, section 5.1).
                const HANDSHAKE: u8 = 22;
                let mut first = [HANDSHAKE];
                client.peek(&mut first)?;
                first == [HANDSHAKE]
            }
        };
        if !starts_tls {
            return Ok(None);
        }
        let mut config = self.0.clone().ok_or(io::ErrorKind::Unsupported)?;
        if store == "etcd" {
            config.alpn_protocols = vec![b"h2".to_vec()];
        }
        let mut tls = ServerConnection::new(Arc::new(config)).unwrap();
        Stream::new(&mut tls, &mut client).read_exact(&mut [0])?;
        Ok(Some(tls.server_name().unwrap_or_default().to_owned()))
    }

    /// See "SSL Session Encryption" in the manual of Postgres.
    fn postgres_handshake(&self, client: &mut TcpStream) -> io::Result<bool> {
        const SSL_REQUEST: u32 = 80_877_103;
        let mut message = [0; 8];
        client.read_exact(&mut message)?;
        if message[4..] != SSL_REQUEST.to_be_bytes() {
            return Ok(false);
        }
        if self.0.is_some() {
            return client.write_all(b"S").map(|()| true);
        }
        client.write_all(b"N")?;
        client.read_exact(&mut message).map(|()| false)
    }

    /// See `Protocol::HandshakeV10` and `Protocol::SSLRequest` in the documentation of MySQL's source.
    fn mysql_handshake(&self, client: &mut TcpStream) -> io::Result<bool> {
        /// `CLIENT_SSL`, in the second byte of the capabilities.
        const SSL: u8 = 0x08;
        let offered = if self.0.is_some() { 0xff } else { !SSL };
        let greeting = [
            &b"\x0a8.0.33\0\x01\0\0\0scramble\0"[..],
            &[0xff, offered, 0xff, 2, 0, 0xff, 0, 21],
            &[0; 10],
            b"the-rest-too\0mysql_native_password\0",
        ]
        .concat();
        client.write_all(&[&[greeting.len() as u8, 0, 0, 0], &greeting[..]].concat())?;
        let mut reply = [0; 4 + 32];
        client.read_exact(&mut reply)?;
        Ok(reply[5] & SSL != 0)
    }
}
