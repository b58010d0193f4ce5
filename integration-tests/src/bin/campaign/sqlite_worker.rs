//! A client of the SQLite store, for tests that need separate processes.

use std::{io::Write, sync::Arc, time::Duration};

use lock_core::{Attempt, Busy, DistributedLock, LockClient, Mode, StoreError, Wait};
use lock_sqlite::{SqliteLock, SqliteLockBuilder};

type BoxError = Box<dyn std::error::Error>;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["hold", path, key, ttl] => hold(path, key, ttl.parse()?).await,
        ["count", path, key, times, file] => count(path, key, times.parse()?, file).await,
        ["try", path, key] => try_once(path, key).await,
        ["drop", path, key, end] => drop_guard(path, key, end).await,
        ["fill", path, filler] => fill(path, filler).await,
        ["close", path] => Ok(SqliteLock::open(path).await?.close().await?),
        _ => Err("usage: sqlite-worker hold|count|try|drop|fill|close PATH ...".into()),
    }
}

/// Opens the database at `path`, or the user's default database if `path` is `-`.
async fn client(path: &str) -> Result<LockClient, StoreError> {
    let store = match path {
        "-" => SqliteLockBuilder::in_state_folder()?,
        path => SqliteLock::builder(path),
    };
    Ok(LockClient::new(Arc::new(store.open().await?)))
}

/// Prints `held TOKEN`, and holds the lock until stdin closes.
async fn hold(path: &str, key: &str, ttl: u64) -> Result<(), BoxError> {
    let client = client(path).await?;
    let ttl = Duration::from_millis(ttl);
    let guard = client
        .lock(key)
        .ttl(ttl)
        .wait(Wait::Forever)
        .acquire()
        .await?;
    print_line(format!("held {}", guard.token()));
    std::io::read_to_string(std::io::stdin())?;
    guard.release().await?;
    print_line("released".to_owned());
    Ok(())
}

/// Increments the number in `file` non-atomically under the lock, `times` times. Prints each old value and token.
async fn count(path: &str, key: &str, times: u32, file: &str) -> Result<(), BoxError> {
    let client = client(path).await?;
    for _ in 0..times {
        let guard = client.lock(key).wait(Wait::Forever).acquire().await?;
        let number: u64 = std::fs::read_to_string(file)?.trim().parse()?;
        tokio::time::sleep(Duration::from_micros(500)).await;
        std::fs::write(file, (number + 1).to_string())?;
        print_line(format!("{number} {}", guard.token()));
        guard.release().await?;
    }
    Ok(())
}

/// Tries to acquire the lock. Prints `granted`, or the error's kind and message.
async fn try_once(path: &str, key: &str) -> Result<(), BoxError> {
    let attempt = async {
        client(path)
            .await?
            .try_acquire(key)
            .await
            .map_err(BoxError::from)
    };
    match attempt.await {
        Ok(guard) => {
            guard.release().await?;
            print_line("granted".to_owned());
        }
        Err(cause) => {
            let store = match cause.downcast_ref::<lock_core::Error>() {
                Some(error) => error.store_error(),
                None => cause.downcast_ref::<StoreError>(),
            };
            let kind = store.map(|error| format!("{:?}", error.kind()));
            print_line(format!("{} {cause}", kind.unwrap_or_default()));
        }
    }
    Ok(())
}

/// Acquires a lock and drops the guard by returning `Ok` (`well`), panicking (`panic`) or returning an error.
async fn drop_guard(path: &str, key: &str, end: &str) -> Result<(), BoxError> {
    let client = client(path).await?;
    let _guard = client.try_acquire(key).await?;
    match end {
        "well" => Ok(()),
        "panic" => panic!("deliberate panic"),
        end => Err(end.into()),
    }
}

/// Holds a lock, fills the disk with the file `filler`, and acquires locks until that fails. Then frees the space and
/// checks that no lock was lost.
async fn fill(path: &str, filler: &str) -> Result<(), BoxError> {
    let store = SqliteLock::open(path).await?;
    let held = claim("held")?;
    if !matches!(store.try_acquire(&held).await?, Attempt::Granted(_)) {
        return Err("the first lock is busy; use a new database file".into());
    }
    let mut file = std::fs::File::create(filler)?;
    while file.write_all(&[0; 4096]).is_ok() {}
    let mut taken = Vec::new();
    let failure = loop {
        let next = claim(&format!("lock {}", taken.len()))?;
        match store.try_acquire(&next).await {
            Ok(Attempt::Granted(_)) => taken.push(next),
            Ok(Attempt::Busy(busy)) => return Err(format!("{busy:?}").into()),
            Err(error) => break error,
        }
    };
    print_line(format!("{:?} {failure}", failure.kind()));
    drop(file);
    std::fs::remove_file(filler)?;
    let mut claims = taken.clone();
    claims.push(held.clone());
    for renewal in store.renew_all(&claims).await {
        if !matches!(renewal?, lock_core::Renewal::Renewed { .. }) {
            return Err("a grant was lost".into());
        }
    }
    let rival = lock_core::Claim {
        owner: lock_core::OwnerId::random(),
        ..held
    };
    match store.try_acquire(&rival).await? {
        Attempt::Busy(Busy {
            holder: Some(_), ..
        }) => {}
        other => return Err(format!("{other:?}").into()),
    }
    print_line(format!("kept {}", claims.len()));
    Ok(())
}

fn claim(key: &str) -> Result<lock_core::Claim, BoxError> {
    Ok(lock_core::Claim {
        key: key.parse()?,
        owner: lock_core::OwnerId::random(),
        hold: lock_core::HoldId::random(),
        mode: Mode::Exclusive,
        ttl: lock_core::Ttl::from_millis(600_000)?,
        queue: false,
        asker: Arc::new(lock_core::Asker::this_process(None)?),
    })
}

fn print_line(line: String) {
    println!("{line}");
}
