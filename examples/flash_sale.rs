//! A flash sale of 100 items to 8 buyer processes. A purchase reads the stock, checks it, pays, and writes the stock
//! back. The sale runs first without a lock, then with one. It ends with a rush, in which far more buyers arrive than
//! one lock can serve, and each waits for at most a second.
//!
//! `cargo run --features sqlite --example flash_sale`
//!
//! Pass a URL to use another store: `flash_sale redis://127.0.0.1`.

use std::{
    collections::BTreeMap,
    env,
    error::Error,
    fs::{self, OpenOptions},
    io::{self, BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use distlock::LockClient;
use tokio::{task::JoinSet, time::Instant};

const ITEMS: u32 = 100;
const BUYERS: u32 = 8;
/// The time between reading and writing the stock, in which other buyers read the same number.
const PAYMENT: Duration = Duration::from_millis(3);

/// In the rush, a buyer arrives every millisecond at one of four instances of the shop.
const RUSH_BUYERS: u32 = 2_000;
const RUSH_INTERVAL: Duration = Duration::from_millis(1);
const RUSH_INSTANCES: usize = 4;
const RUSH_WAIT: Duration = Duration::from_secs(1);

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => demo(None),
        [store] => demo(Some(store)),
        ["buy", buyer, shop, store] => run_buyer(buyer, Shop::at(shop), store),
        _ => Err("usage: flash_sale [URL]".into()),
    }
}

/// Runs the sale twice and compares the sold items with the stock; then runs the rush.
fn demo(store: Option<&str>) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let embedded = format!("sqlite:{}", directory.path().join("locks.db").display());
    let store = store.unwrap_or(&embedded);

    println!("{ITEMS} items, {BUYERS} buyers, without a lock:");
    let sold = sale(&directory.path().join("without"), "")?;
    if sold <= ITEMS {
        return Err(format!("{sold} sold: the sale without a lock should have oversold").into());
    }
    let without = format!("oversold: {sold} sold, of {ITEMS}");
    println!("  {without}\n");

    println!("{ITEMS} items, {BUYERS} buyers, with a lock:");
    let sold = sale(&directory.path().join("with"), store)?;
    if sold != ITEMS {
        return Err(format!("{sold} sold, of {ITEMS}, under the lock").into());
    }
    println!("  exactly {sold} sold, of {ITEMS}\n");

    println!("without a lock: {without}");
    println!("with a lock: exactly {sold}\n");

    let time = RUSH_INTERVAL * RUSH_BUYERS;
    println!("a rush: {RUSH_BUYERS} buyers in {time:?}, who wait {RUSH_WAIT:?} at most:");
    rush(&directory.path().join("rush"), store)
}

/// Lets buyers arrive faster than they can be served, with an item in stock for each.
#[tokio::main]
async fn rush(directory: &Path, store: &str) -> Result<()> {
    fs::create_dir(directory)?;
    let shop = Shop::at(directory);
    shop.set_stock(RUSH_BUYERS)?;
    let mut instances = Vec::new();
    for _ in 0..RUSH_INSTANCES {
        instances.push(LockClient::new(distlock::open(store).await?));
    }

    let start = Instant::now();
    let mut buyers = JoinSet::new();
    for (number, locks) in (0..RUSH_BUYERS).zip(instances.iter().cycle()) {
        tokio::time::sleep_until(start + RUSH_INTERVAL * number).await;
        buyers.spawn(visit(locks.clone(), Shop::at(directory)));
    }
    let (mut served, mut turned_away, mut errors) = (0, 0, Vec::new());
    for visit in buyers.join_all().await {
        match visit? {
            Ok(()) => served += 1,
            Err(distlock::Error::Timeout { .. }) => turned_away += 1,
            Err(error) => errors.push(error),
        }
    }
    if shop.stock()? + served != RUSH_BUYERS {
        return Err(format!("the stock does not match the {served} sales").into());
    }
    println!("  {served} served, {turned_away} turned away");
    if let Some(first) = errors.first() {
        println!("  {} got an error, such as: {first}", errors.len());
    }
    Ok(())
}

/// One buyer of the rush; the inner error says why it did not get the lock.
async fn visit(locks: LockClient, shop: Shop) -> io::Result<distlock::Result<()>> {
    let guard = match locks.lock("stock").wait(RUSH_WAIT).await {
        Ok(guard) => guard,
        Err(error) => return Ok(Err(error)),
    };
    shop.buy("rush").await?;
    // The item is sold even if the release fails: the lease then expires.
    if let Err(error) = guard.release().await {
        eprintln!("{error}");
    }
    Ok(Ok(()))
}

/// Runs one sale with all buyers; returns how many items were sold.
fn sale(directory: &Path, store: &str) -> Result<u32> {
    fs::create_dir(directory)?;
    let shop = Shop::at(directory);
    shop.set_stock(ITEMS)?;

    let mut buyers = Vec::new();
    for number in 1..=BUYERS {
        buyers.push(Buyer::start(number, directory, store)?);
    }
    for buyer in &mut buyers {
        buyer.wait_until_ready()?;
    }
    for buyer in &mut buyers {
        buyer.go()?;
    }
    for buyer in buyers {
        buyer.wait_for_exit()?;
    }

    let orders = shop.orders()?;
    for (buyer, items) in &orders {
        let first: Vec<_> = items.iter().take(8).map(u32::to_string).collect();
        let more = if items.len() > 8 { ", …" } else { "" };
        let number = items.len();
        println!(
            "  {buyer} bought {number:>3}: items {}{more}",
            first.join(", ")
        );
    }
    Ok(orders.values().map(|items| items.len() as u32).sum())
}

/// The process of a buyer.
struct Buyer(Child);

impl Buyer {
    fn start(number: u32, shop: &Path, store: &str) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command
            .args(["buy", &format!("buyer {number}")])
            .arg(shop)
            .arg(store)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        Ok(Self(command.spawn()?))
    }

    fn wait_until_ready(&mut self) -> Result<()> {
        let mut line = String::new();
        BufReader::new(self.0.stdout.take().ok_or("no pipe")?).read_line(&mut line)?;
        (line == "ready\n")
            .then_some(())
            .ok_or("a buyer cannot start".into())
    }

    fn go(&mut self) -> Result<()> {
        Ok(writeln!(self.0.stdin.take().ok_or("no pipe")?, "go")?)
    }

    fn wait_for_exit(mut self) -> Result<()> {
        let status = self.0.wait()?;
        status
            .success()
            .then_some(())
            .ok_or(format!("a buyer failed with {status}").into())
    }
}

/// The main function of a buyer's process.
#[tokio::main(flavor = "current_thread")]
async fn run_buyer(buyer: &str, shop: Shop, store: &str) -> Result<()> {
    let locks = match store {
        "" => None,
        url => Some(distlock::connect(url).await?),
    };
    println!("ready");
    if io::stdin().read_to_string(&mut String::new())? == 0 {
        return Ok(()); // the sale was canceled
    }
    loop {
        let bought = match &locks {
            None => shop.buy(buyer).await?,
            Some(locks) => {
                locks
                    .lock("stock")
                    .with(async |_| shop.buy(buyer).await)
                    .await??
            }
        };
        if !bought {
            return Ok(());
        }
    }
}

/// A stock and a list of orders, in files.
struct Shop {
    stock: PathBuf,
    orders: PathBuf,
}

impl Shop {
    fn at(directory: impl AsRef<Path>) -> Self {
        Self {
            stock: directory.as_ref().join("stock"),
            orders: directory.as_ref().join("orders"),
        }
    }

    /// Buys one item; `false` if none is left.
    async fn buy(&self, buyer: &str) -> io::Result<bool> {
        let left = self.stock()?;
        if left == 0 {
            return Ok(false);
        }
        tokio::time::sleep(PAYMENT).await;
        self.set_stock(left - 1)?;
        self.order(left, buyer)?;
        Ok(true)
    }

    fn stock(&self) -> io::Result<u32> {
        let text = fs::read_to_string(&self.stock)?;
        text.parse().map_err(io::Error::other)
    }

    /// Overwrites four digits in place, so that a buyer without a lock never finds the file empty. Windows may refuse to
    /// replace a file that another process has open.
    fn set_stock(&self, items: u32) -> io::Result<()> {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&self.stock)?;
        file.write_all(format!("{items:04}").as_bytes())
    }

    fn order(&self, item: u32, buyer: &str) -> io::Result<()> {
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.orders)?;
        file.write_all(format!("{buyer}\t{item}\n").as_bytes())
    }

    /// The items that each buyer bought.
    fn orders(&self) -> Result<BTreeMap<String, Vec<u32>>> {
        let mut orders = BTreeMap::<_, Vec<_>>::new();
        for line in fs::read_to_string(&self.orders)?.lines() {
            let (buyer, item) = line.split_once('\t').ok_or("not an order")?;
            orders
                .entry(buyer.to_owned())
                .or_default()
                .push(item.parse()?);
        }
        Ok(orders)
    }
}
