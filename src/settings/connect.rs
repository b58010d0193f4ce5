//! Opens the store and the client that settings describe.

use std::sync::Arc;

use super::LockConfig;
use crate::{DistributedLock, LockClient, Result};

impl LockConfig {
    /// A client with these options for an open store, such as a [`MemoryLock`](crate::MemoryLock) in a test.
    /// It does not use `url` and the store's section.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig), which names the option.
    pub fn client(&self, store: Arc<dyn DistributedLock>) -> Result<LockClient> {
        let mut client = LockClient::builder(store)
            .ttl(self.ttl)
            .wait(self.wait)
            .operation_timeout(self.operation_timeout)
            .max_holds(self.max_holds)
            .strict_fifo(self.strict_fifo)
            .metrics_by_key(self.metrics_by_key);
        if let Some(limit) = self.max_waiters {
            client = client.max_waiters(limit);
        }
        if let Some(limit) = self.max_hold {
            client = client.max_hold(limit);
        }
        if let Some(interval) = self.renewal {
            client = client.renew_every(interval);
        }
        if let Some(label) = &self.label {
            client = client.label(label);
        }
        client.build()
    }
}

/// Opens the store of `url` with the options of its section.
pub(super) async fn open(config: &LockConfig) -> Result<Arc<dyn DistributedLock>> {
    match config.url.store() {
        #[cfg(feature = "redis")]
        Some("redis") => redis(config).await,
        #[cfg(feature = "postgres")]
        Some("postgres") => postgres(config).await,
        #[cfg(feature = "etcd")]
        Some("etcd") => etcd(config).await,
        #[cfg(feature = "sqlite")]
        Some("sqlite") => sqlite(config).await,
        #[cfg(feature = "zookeeper")]
        Some("zookeeper") => zookeeper(config).await,
        // The memory store, or an error that names the missing feature.
        _ => crate::open(config.url.expose()).await,
    }
}

#[cfg(feature = "redis")]
async fn redis(config: &LockConfig) -> Result<Arc<dyn DistributedLock>> {
    let options = config.redis.clone().unwrap_or_default();
    let mut store = crate::redis::RedisLock::builder(config.url.expose())?
        .operation_timeout(options.operation_timeout)
        .claim_window(options.claim_window)
        .token_retention(options.token_retention);
    if options.acks > 0 {
        store = store.acks(options.acks);
    }
    if options.max_ttl != lock_redis::settings::MAX_TTL.default {
        store = store.max_ttl(options.max_ttl);
    }
    if let Some(prefix) = &config.prefix {
        store = store.prefix(prefix);
    }
    #[cfg(feature = "tls")]
    if let Some(tls) = &config.tls {
        use crate::redis::redis::{ClientTlsConfig, TlsCertificates};
        let pem = tls.read()?;
        store = store.tls(TlsCertificates {
            root_cert: pem.ca,
            client_tls: pem
                .identity
                .map(|(client_cert, client_key)| ClientTlsConfig {
                    client_cert,
                    client_key,
                }),
        })?;
    }
    store.open().await
}

#[cfg(feature = "etcd")]
async fn etcd(config: &LockConfig) -> Result<Arc<dyn DistributedLock>> {
    let options = config.etcd.clone().unwrap_or_default();
    let mut store = crate::etcd::EtcdLock::builder(config.url.expose())?
        .operation_timeout(options.operation_timeout)
        .lease_pool(options.lease_pool as usize);
    if let Some(prefix) = &config.prefix {
        store = store.prefix(prefix);
    }
    #[cfg(feature = "tls")]
    if let Some(tls) = &config.tls {
        use crate::etcd::etcd_client::{Certificate, Identity, TlsOptions};
        let pem = tls.read()?;
        let mut options = TlsOptions::new();
        options = match pem.ca {
            Some(ca) => options.ca_certificate(Certificate::from_pem(ca)),
            None => options.with_native_roots(),
        };
        if let Some((certificate, key)) = pem.identity {
            options = options.identity(Identity::from_pem(certificate, key));
        }
        store = store.tls(options)?;
    }
    Ok(Arc::new(store.connect().await?))
}

#[cfg(feature = "postgres")]
async fn postgres(config: &LockConfig) -> Result<Arc<dyn DistributedLock>> {
    let options = config.postgres.clone().unwrap_or_default();
    let url = with_files(config, &config.url)?;
    let mut store = crate::postgres::PostgresLock::builder(&url)?
        .schema(options.schema)
        .schema_mode(options.schema_mode.into())
        .pooler(options.pooler.into())
        .synchronous_commit(options.synchronous_commit.into())
        .operation_timeout(options.request_timeout)
        .batch_limit(options.batch_limit as usize)
        .sweep_interval(options.sweep_interval)
        .keep_idle(options.keep_idle)
        .poll_interval(options.poll_interval);
    if let Some(prefix) = &config.prefix {
        store = store.prefix(prefix);
    }
    if let Some(address) = &options.listen_url {
        store = store.listen_url(&with_files(config, address)?)?;
    }
    if !options.listen {
        store = store.without_listen();
    }
    Ok(Arc::new(store.connect().await?))
}

/// Adds the certificates of the section `tls` to the URL, as parameters of Postgres.
#[cfg(feature = "postgres")]
fn with_files(config: &LockConfig, url: &super::StoreUrl) -> Result<String> {
    use ::url::form_urlencoded;

    use super::check::Problem;

    let Some(tls) = &config.tls else {
        return Ok(url.expose().to_owned());
    };
    let bad = |key: &str, what: &str| Problem::new(key, what);
    // As text, since the crate `url` does not accept several hosts.
    let url = url.expose().split('#').next().unwrap_or_default();
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let mut parameters = vec![];
    let modes = form_urlencoded::parse(query.as_bytes())
        .filter(|(name, _)| name == "sslmode" || name == "ssl-mode");
    // Otherwise the server's certificate would not be checked.
    match modes.last() {
        _ if tls.ca.is_none() => {}
        None => parameters.push(("sslmode", "verify-full")),
        Some((_, mode)) if ["allow", "disable"].contains(&&*mode.to_ascii_lowercase()) => {
            let what = format!("the URL turns TLS off, with sslmode={mode}");
            return Err(bad("tls.ca", &what).into());
        }
        Some(_) => {}
    }
    let files = [
        ("sslrootcert", "tls.ca", &tls.ca),
        ("sslcert", "tls.certificate", &tls.certificate),
        ("sslkey", "tls.key", &tls.key),
    ];
    for (parameter, key, file) in files {
        if let Some(file) = file {
            let file = file
                .to_str()
                .ok_or_else(|| bad(key, "the path is not UTF-8"))?;
            parameters.push((parameter, file));
        }
    }
    let mut query = form_urlencoded::Serializer::new(query.to_owned());
    query.extend_pairs(parameters);
    Ok(format!("{address}?{}", query.finish()))
}

#[cfg(feature = "sqlite")]
async fn sqlite(config: &LockConfig) -> Result<Arc<dyn DistributedLock>> {
    let Some(options) = &config.sqlite else {
        return crate::open(config.url.expose()).await;
    };
    let store = crate::sqlite::SqliteLockBuilder::from_url(config.url.expose())
        .map_err(crate::connect::bad_url)?
        .busy_timeout(options.busy_timeout)
        .poll_interval(options.poll_interval)
        .claim_window(options.claim_window)
        .forget_after(options.forget_after);
    let store = store.open().await.map_err(crate::connect::unusable)?;
    Ok(Arc::new(store))
}

#[cfg(feature = "zookeeper")]
async fn zookeeper(config: &LockConfig) -> Result<Arc<dyn DistributedLock>> {
    let options = config.zookeeper.clone().unwrap_or_default();
    let mut store = crate::zookeeper::ZooKeeperLock::builder(config.url.expose())?
        .operation_timeout(options.operation_timeout);
    if let Some(prefix) = &config.prefix {
        store = store.prefix(prefix);
    }
    #[cfg(feature = "tls")]
    if let Some(tls) = &config.tls {
        let pem = tls.read()?;
        // A file that is not text is no certificate either.
        let text = |pem: Vec<u8>| String::from_utf8_lossy(&pem).into_owned();
        if let Some(ca) = pem.ca {
            store = store.ca_certificate(text(ca))?;
        }
        if let Some((certificate, key)) = pem.identity {
            store = store.identity(text(certificate), text(key))?;
        }
    }
    Ok(Arc::new(store.connect().await?))
}

/// The contents of the files of the section `tls`.
#[cfg(all(
    feature = "tls",
    any(feature = "redis", feature = "etcd", feature = "zookeeper")
))]
struct Pem {
    ca: Option<Vec<u8>>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

#[cfg(all(
    feature = "tls",
    any(feature = "redis", feature = "etcd", feature = "zookeeper")
))]
impl super::TlsConfig {
    fn read(&self) -> Result<Pem> {
        let read = |key: &str, path: &std::path::Path| {
            std::fs::read(path).map_err(|why| {
                super::check::Problem::new(key, format!("{} cannot be read: {why}", path.display()))
            })
        };
        let ca = match &self.ca {
            Some(path) => Some(read("tls.ca", path)?),
            None => None,
        };
        let identity = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => {
                Some((read("tls.certificate", certificate)?, read("tls.key", key)?))
            }
            _ => None,
        };
        Ok(Pem { ca, identity })
    }
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_for_every_host() {
        let try_read = |url: &str| {
            let mut config = LockConfig::new(url);
            config.tls = Some(crate::settings::TlsConfig {
                ca: Some("/a b.pem".into()),
                ..Default::default()
            });
            with_files(&config, &config.url)
        };
        let read = |url: &str| try_read(url).unwrap();
        let files = "sslrootcert=%2Fa+b.pem";
        for (url, expected) in [
            (
                "postgres://u@a:1,b:2/d?target_session_attrs=primary",
                "postgres://u@a:1,b:2/d?target_session_attrs=primary&sslmode=verify-full&",
            ),
            (
                "postgres://h?sslmode=verify-ca#x",
                "postgres://h?sslmode=verify-ca&",
            ),
            ("postgres://h", "postgres://h?sslmode=verify-full&"),
        ] {
            assert_eq!(read(url), format!("{expected}{files}"));
        }
        let why = try_read("postgres://h?sslmode=disable").unwrap_err();
        assert!(why.to_string().contains("sslmode=disable"), "{why}");
    }
}
