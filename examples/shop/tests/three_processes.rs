//! Three shop processes sell exactly their shared stock, although one is killed during the sale.

#![allow(clippy::unwrap_used)]

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use integration_tests::{
    claims::eventually,
    process::Process,
    servers::{etcd::EtcdCluster, postgres::PostgresServer, redis::RedisServer},
};
use sqlx::{AnyConnection, Connection};
use tempfile::TempDir;
use ureq::Agent;

const ITEMS: u32 = 90;
const BUYERS: usize = 12;

/// A shop process and its URL.
struct Shop {
    process: Process,
    url: String,
}

impl Shop {
    fn start(locks: &str, stock: &str) -> Self {
        // The others wait this long for the locks of a killed process.
        Self::with_ttl(locks, stock, "2s")
    }

    fn with_ttl(locks: &str, stock: &str, ttl: &str) -> Self {
        let mut process = Process::start(
            Command::new(env!("CARGO_BIN_EXE_shop"))
                .args(["--listen", "127.0.0.1:0", "--stock", stock])
                .args(["--items", &ITEMS.to_string()])
                .env("DISTLOCK_URL", locks)
                .env("DISTLOCK_TTL", ttl)
                .stdout(Stdio::piped()),
        );
        let output = process.child().stdout.take().unwrap();
        let mut url = String::new();
        BufReader::new(output).read_line(&mut url).unwrap();
        assert!(
            url.starts_with("http://"),
            "the shop did not start: {url:?}"
        );
        let url = url.trim_end_matches(['/', '\n']).to_owned();
        Self { process, url }
    }
}

fn agent() -> Agent {
    Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(Duration::from_secs(30)))
        .build()
        .into()
}

/// Buys until the article is sold out, kills one shop meanwhile, and checks the number of sales.
async fn assert_sells_exact_stock(locks: &str, stock: &str) {
    let mut shops: Vec<_> = (0..3).map(|_| Shop::start(locks, stock)).collect();
    let urls: Arc<[String]> = shops.iter().map(|shop| shop.url.clone()).collect();
    let sold = Arc::new(AtomicU32::new(0));
    let unanswered = Arc::new(AtomicU32::new(0));
    let killed = Arc::new(AtomicBool::new(false));
    let buyers: Vec<_> = (0..BUYERS)
        .map(|number| {
            let (urls, sold) = (urls.clone(), sold.clone());
            let (unanswered, killed) = (unanswered.clone(), killed.clone());
            thread::spawn(move || {
                let agent = agent();
                for round in number.. {
                    let shop = &urls[round % urls.len()];
                    let buy = agent.post(format!("{shop}/buy/umbrella")).send("");
                    match buy.map(|response| response.status().as_u16()) {
                        Ok(200) => drop(sold.fetch_add(1, SeqCst)),
                        Ok(410) => return,
                        Ok(503) => {}
                        Ok(409) => drop(unanswered.fetch_add(1, SeqCst)),
                        Ok(other) => panic!("{other}"),
                        Err(error) => {
                            assert!(killed.load(SeqCst) && *shop == urls[0], "{error}");
                            unanswered.fetch_add(1, SeqCst);
                        }
                    }
                }
            })
        })
        .collect();

    while sold.load(SeqCst) < ITEMS / 3 {
        assert!(
            !buyers.iter().all(thread::JoinHandle::is_finished),
            "sold out"
        );
        thread::sleep(Duration::from_millis(5));
    }
    killed.store(true, SeqCst);
    shops[0].process.kill();
    for buyer in buyers {
        buyer.join().unwrap();
    }

    sqlx::any::install_default_drivers();
    let mut stock = AnyConnection::connect(stock).await.unwrap();
    let mut count = async |query: &'static str| {
        let count = sqlx::query_scalar::<_, i64>(query);
        count.fetch_one(&mut stock).await.unwrap()
    };
    let items = i64::from(ITEMS);
    assert_eq!(
        count("SELECT items FROM stock WHERE id = 'umbrella'").await,
        0
    );
    assert_eq!(
        count("SELECT COUNT(*) FROM sale WHERE item = 'umbrella'").await,
        items
    );
    // Each sale had its own grant, and so its own token.
    assert_eq!(count("SELECT COUNT(DISTINCT token) FROM sale").await, items);
    // The killed process may have committed a sale without responding.
    let confirmed = i64::from(sold.load(SeqCst));
    let lost = items - confirmed;
    assert!(
        (0..=i64::from(unanswered.load(SeqCst))).contains(&lost),
        "{confirmed} sales were confirmed"
    );
    // The other processes are still healthy.
    for shop in &shops[1..] {
        let health = agent().get(format!("{}/healthz", shop.url)).call().unwrap();
        assert_eq!(health.status(), 200);
    }
}

#[tokio::test]
async fn shop_sells_exact_stock_with_sqlite() {
    let directory = TempDir::new().unwrap();
    let file = |name: &str| format!("sqlite://{}", directory.path().join(name).display());
    assert_sells_exact_stock(&file("locks.db"), &(file("stock.db") + "?mode=rwc")).await;
}

#[tokio::test]
async fn shop_sells_exact_stock_with_redis() {
    let (locks, stock) = (RedisServer::start(), PostgresServer::start());
    assert_sells_exact_stock(&locks.url(), &stock.url()).await;
}

#[tokio::test]
async fn shop_sells_exact_stock_with_postgres() {
    let server = PostgresServer::start();
    assert_sells_exact_stock(&server.url(), &server.url()).await;
}

#[tokio::test]
async fn shop_sells_exact_stock_with_etcd() {
    let (locks, stock) = (EtcdCluster::one(), PostgresServer::start());
    assert_sells_exact_stock(&locks.url(), &stock.url()).await;
}

/// Half of the buyers disconnect at a random moment, and commits are slow.
#[tokio::test]
async fn buyers_who_disconnect_cause_no_overselling() {
    let (locks, stock) = (RedisServer::start(), PostgresServer::start());
    let shops = [(); 2].map(|()| Shop::start(&locks.url(), &stock.url()));
    let slow_commits = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(0.02); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON sale INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION slow()";
    stock.sql(slow_commits).await;
    let disconnected = AtomicU32::new(0);
    let buy_until_sold_out = |seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut status = [0; 12];
        while status != *b"HTTP/1.1 410" {
            let address = shops[random.usize(..2)].url.trim_start_matches("http://");
            let mut stream = TcpStream::connect(address).unwrap();
            let request = b"POST /buy/lamp HTTP/1.1\r\nHost: shop\r\nContent-Length: 0\r\n\r\n";
            stream.write_all(request).unwrap();
            if random.bool() {
                stream.read_exact(&mut status).unwrap();
                assert_ne!(status, *b"HTTP/1.1 500");
            } else {
                thread::sleep(Duration::from_millis(random.u64(..100)));
                disconnected.fetch_add(1, SeqCst);
            }
        }
    };
    thread::scope(|scope| {
        for seed in 0..4 {
            scope.spawn(move || buy_until_sold_out(seed));
        }
    });
    assert!(disconnected.load(SeqCst) > ITEMS / 4);
    sqlx::any::install_default_drivers();
    let mut stock = AnyConnection::connect(&stock.url()).await.unwrap();
    let sales = sqlx::query_scalar::<_, i64>("SELECT COUNT(*) FROM sale");
    assert_eq!(sales.fetch_one(&mut stock).await.unwrap(), i64::from(ITEMS));
}

/// The store loses the lock during a sale, so only the release finds out.
#[tokio::test(flavor = "multi_thread")]
async fn committed_sale_is_confirmed_although_lock_was_lost() {
    let directory = TempDir::new().unwrap();
    let file = |name: &str| format!("sqlite://{}", directory.path().join(name).display());
    let (locks, stock) = (file("locks.db"), file("stock.db") + "?mode=rwc");
    let shop = Shop::with_ttl(&locks, &stock, "10m");
    let locks = distlock::connect(&locks).await.unwrap();
    sqlx::any::install_default_drivers();
    let mut stock = AnyConnection::connect(&stock).await.unwrap();
    let blocker = stock.begin_with("BEGIN IMMEDIATE").await.unwrap();

    let url = format!("{}/buy/lamp", shop.url);
    let buyer = thread::spawn(move || agent().post(url).send("").unwrap().status());
    let is_released = async || locks.force_release("shop/lamp", None).await.unwrap();
    eventually("the sale has its lock", is_released).await;
    blocker.rollback().await.unwrap();

    assert_eq!(buyer.join().unwrap(), 200);
    let sales = sqlx::query_scalar::<_, i64>("SELECT COUNT(*) FROM sale");
    assert_eq!(sales.fetch_one(&mut stock).await.unwrap(), 1);
}

#[test]
fn buy_rejects_cross_site_and_invalid_requests() {
    let directory = TempDir::new().unwrap();
    let file = |name: &str| format!("sqlite://{}", directory.path().join(name).display());
    let shop = Shop::start(&file("locks.db"), &(file("stock.db") + "?mode=rwc"));
    let (agent, url) = (agent(), &shop.url);
    let status = |response: Result<ureq::http::Response<ureq::Body>, ureq::Error>| {
        response.unwrap().status().as_u16()
    };
    let buy = |item: &str| agent.post(format!("{url}/buy/{item}"));
    assert_eq!(status(buy("umbrella").send("")), 200);
    let cross = buy("umbrella").header("Sec-Fetch-Site", "cross-site");
    assert_eq!(status(cross.send("")), 403);
    let cross = buy("umbrella").header("Origin", "http://example.org");
    assert_eq!(status(cross.send("")), 403);
    assert_eq!(status(buy("umbrella").send("x".repeat(2000))), 413);
    assert_eq!(status(buy("unicorn").send("")), 404);
    assert_eq!(status(buy(&"x".repeat(400)).send("")), 404);
    assert_eq!(status(buy("%00").send("")), 404);
    assert_eq!(status(agent.get(format!("{url}/buy/umbrella")).call()), 405);

    let page = |path: &str| {
        let mut response = agent.get(format!("{url}{path}")).call().unwrap();
        response.body_mut().read_to_string().unwrap()
    };
    let front = page("/");
    assert!(
        front.contains("Umbrella") && front.contains(">89<"),
        "{front}"
    );
    let metrics = page("/metrics");
    let granted = "distlock_acquires_total{store=\"sqlite\",client=\"\",outcome=\"granted\"}";
    // One grant each for the schema, the umbrella and the unknown article.
    assert!(metrics.contains(&format!("{granted} 3\n")), "{metrics}");
    assert_eq!(page("/healthz"), "ok\n");
}
