//! Starts real servers on loopback for the example stores.

use std::{
    env, fs,
    net::TcpListener,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use distlock::{DistributedLock, LockClient, StoreError, records::RecordLock, store::async_trait};
use kubernetes_store::Leases;
use lock_core::conformance::{PATIENCE, Subject};
use nats_store::Bucket;
use tempfile::TempDir;

/// Opens the store of a test server.
pub async fn open(url: &str) -> Result<Arc<dyn DistributedLock>, StoreError> {
    if url.starts_with("nats:") {
        return Ok(Arc::new(RecordLock::new(Bucket::open(url, "locks").await?)));
    }
    Ok(Arc::new(RecordLock::new(Leases::new(login(url, "pod"))?)))
}

fn login(url: &str, token: &str) -> kube::Config {
    let mut config = kube::Config::new(url.parse().unwrap());
    config.accept_invalid_certs = true;
    config.auth_info.token = Some(token.into());
    config
}

/// A server, which is killed when it is dropped.
pub struct Server {
    pub url: String,
    /// The last one serves the URL.
    processes: Vec<(Command, Child)>,
    directory: TempDir,
}

impl Server {
    pub async fn nats() -> Self {
        let [port] = free_ports();
        let mut server = Self::new(format!("nats://127.0.0.1:{port}"));
        server.spawn(
            "nats-server",
            &format!("--jetstream --store_dir . --addr 127.0.0.1 --port {port}"),
        );
        server.ready().await;
        server
    }

    /// An API server without nodes. Its clients have only the permissions of `role.yaml`.
    pub async fn kubernetes() -> Self {
        let [port, etcd, peer] = free_ports();
        let mut server = Self::new(format!("https://127.0.0.1:{port}"));
        let tokens = "admin,admin,1,system:masters\npod,system:serviceaccount:default:distlock,2\n";
        fs::write(server.directory.path().join("tokens"), tokens).unwrap();
        assert!(
            server
                .spawn("openssl", "genrsa -out key 2048")
                .wait()
                .unwrap()
                .success()
        );
        let etcd = format!("http://127.0.0.1:{etcd}");
        server.spawn("etcd", &format!("--listen-client-urls {etcd} --advertise-client-urls {etcd} --listen-peer-urls http://127.0.0.1:{peer}"));
        let program = env::var("KUBE_APISERVER").unwrap_or("kube-apiserver".into());
        server.spawn(&program, &format!(
            "--etcd-servers {etcd} --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port {port} \
             --cert-dir . --token-auth-file tokens --authorization-mode RBAC --endpoint-reconciler-type none \
             --service-account-key-file key --service-account-signing-key-file key --service-account-issuer test"
        ));

        let admin = kube::Client::try_from(login(&server.url, "admin")).unwrap();
        let rbac = "/apis/rbac.authorization.k8s.io/v1";
        let kinds = [
            ("/api/v1", "serviceaccounts"),
            (rbac, "roles"),
            (rbac, "rolebindings"),
        ];
        for (object, (api, kind)) in include_str!("../../kubernetes/role.yaml")
            .split("---")
            .zip(kinds)
        {
            let request = http::Request::post(format!("{api}/namespaces/default/{kind}"));
            let request = request
                .header("content-type", "application/yaml")
                .body(Vec::from(object))
                .unwrap();
            until_ok(async || admin.request_text(request.clone()).await).await;
        }
        server.ready().await;
        server
    }

    /// Kills the server, starts it after `pause`, and waits until it serves.
    pub async fn restart(&mut self, pause: Duration) {
        let (command, child) = self.processes.last_mut().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        tokio::time::sleep(pause).await;
        *child = command.spawn().unwrap();
        self.ready().await;
    }

    fn new(url: String) -> Self {
        Self {
            url,
            processes: Vec::new(),
            directory: TempDir::new().unwrap(),
        }
    }

    fn spawn(&mut self, program: &str, arguments: &str) -> &mut Child {
        let mut command = Command::new(program);
        command
            .args(arguments.split(' '))
            .current_dir(&self.directory);
        // Debian keeps daemons off a user's path.
        command.env("PATH", env::var("PATH").unwrap() + ":/usr/sbin");
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.processes.push((command, child.expect(program)));
        &mut self.processes.last_mut().unwrap().1
    }

    async fn ready(&self) {
        let locks = LockClient::new(until_ok(async || open(&self.url).await).await);
        until_ok(async || locks.inspect("ready").await).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for (_, child) in &mut self.processes {
            child.kill().ok();
            child.wait().ok();
        }
    }
}

#[async_trait]
impl Subject for Server {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        open(&self.url).await.unwrap()
    }
}

fn free_ports<const N: usize>() -> [u16; N] {
    let listeners = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|it| it.local_addr().unwrap().port())
}

async fn until_ok<T, E: std::fmt::Debug>(attempt: impl AsyncFn() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < PATIENCE, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
