//! Connections to the database file, and files that are locked, full, corrupt or foreign.

use std::{
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use lock_core::{
    Attempt, Claim, DistributedLock, LockKey, Mode, OwnerId, Page, Release, Renewal, StoreError,
    StoreErrorKind,
};
use lock_sqlite::SqliteLock;
use sqlx::Connection;
use tempfile::TempDir;

use crate::support::*;

/// Clause 11: the number of open files does not grow with locks and waiters.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn locks_and_waiters_share_two_connections() {
    const LOCKS: usize = 200;
    let file = TempDb::new();
    let dir = file.0.path().canonicalize().unwrap();
    let open = || {
        let files = std::fs::read_dir("/proc/self/fd").unwrap();
        let files = files.filter_map(|fd| std::fs::read_link(fd.unwrap().path()).ok());
        files.filter(|path| path.starts_with(&dir)).count()
    };
    let store = Arc::new(file.store().await);
    let mut waiting = tokio::task::JoinSet::new();
    let mut held = Vec::new();
    for lock in 0..LOCKS {
        let holder = claim_for(&format!("lock {lock}"), 600_000);
        granted(&*store, &holder).await;
        let (store, waiter) = (store.clone(), queuing_for(holder.key.as_str(), 600_000));
        waiting.spawn(async move {
            acquire(&*store, &waiter).await;
            store.release(&waiter).await.unwrap();
        });
        held.push(holder);
    }
    for holder in &held {
        claims::queued(&*store, holder.key.as_str(), 1).await;
    }
    // Each connection opens the database and the write-ahead log. They share the `-shm` file, and two descriptors that mark
    // the files as in use.
    assert!(open() <= 7, "{} open files", open());
    for renewal in store
        .renew_all(&held.iter().map(Claim::clone).collect::<Vec<_>>())
        .await
    {
        assert!(matches!(renewal.unwrap(), Renewal::Renewed { .. }));
    }
    for holder in &held {
        store.release(holder).await.unwrap();
    }
    waiting.join_all().await;
    assert_eq!(store.list("", Page::default()).await.unwrap().locks, []);
}

/// Time spent waiting for SQLite's write lock does not count against the lease.
#[tokio::test]
async fn lease_starts_after_busy_wait() {
    let file = TempDb::new();
    let store = Arc::new(file.store().await);
    let mut raw = file.raw_connection().await;
    let mut lock = raw.begin_with("BEGIN IMMEDIATE").await.unwrap();
    sqlx::query("INSERT INTO locks SELECT 'x', 1, NULL, '', NULL, 'h', 1, 0, 0, NULL")
        .execute(&mut *lock)
        .await
        .unwrap();
    let late = claim_for("k", 1000);
    let acquiring = tokio::spawn({
        let (store, late) = (store.clone(), late.clone());
        async move { granted(&*store, &late).await }
    });
    tokio::time::sleep(Duration::from_millis(2200)).await;
    assert!(!acquiring.is_finished());
    lock.commit().await.unwrap();
    acquiring.await.unwrap();
    let info = store.inspect(&late.key).await.unwrap();
    let holder = info
        .and_then(|info| info.holder)
        .expect("the lease has not expired");
    assert!(holder.held_for < Duration::from_millis(1000));
}

/// When it creates the write-ahead log, SQLite does not wait for another writer; `open` does.
#[tokio::test]
async fn open_of_new_file_waits_for_concurrent_writer() {
    let file = TempDb::new();
    let mut raw = file.raw_connection().await;
    let writing = raw.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let ended = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        writing.rollback().await.unwrap();
    };
    let (store, ()) = tokio::join!(SqliteLock::open(file.path()), ended);
    granted(&store.unwrap(), &claim_for("k", 30_000)).await;
}

/// While the file is locked, writes fail with a transient error, reads work, and no lock is lost.
#[tokio::test]
async fn writes_to_locked_file_fail_within_busy_timeout() {
    let file = TempDb::new();
    let builder = SqliteLock::builder(file.path()).busy_timeout(Duration::from_millis(300));
    let store = Arc::new(builder.open().await.unwrap());
    let held = claim_for("held", 600_000);
    granted(&*store, &held).await;
    let mut raw = file.raw_connection().await;
    let lock = raw.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let start = Instant::now();
    let mut calls = tokio::task::JoinSet::new();
    for call in 0..20 {
        let store = store.clone();
        let claim = claim_for(&format!("lock {call}"), 600_000);
        calls.spawn(async move { store.try_acquire(&claim).await.unwrap_err() });
    }
    for error in calls.join_all().await {
        assert_eq!(error.kind(), StoreErrorKind::Transient, "{error}");
        assert!(
            error.to_string().contains("locked by another program"),
            "{error}"
        );
        assert!(error.to_string().contains("locks.db"), "{error}");
    }
    // Allow for one busy timeout, its margin and a slow machine.
    assert!(
        start.elapsed() < Duration::from_secs(5),
        "{:?}",
        start.elapsed()
    );
    assert!(store.inspect(&held.key).await.unwrap().is_some());
    lock.rollback().await.unwrap();
    eventually("the file is free again", async || {
        store.renew(&held).await.is_ok()
    })
    .await;
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 }
    );
}

async fn open_error(file: &TempDb) -> StoreError {
    let error = SqliteLock::open(file.path()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Permanent, "{error}");
    assert!(error.to_string().contains("locks.db"), "{error}");
    error
}

#[tokio::test]
async fn open_rejects_foreign_files_without_changing_them() {
    let file = TempDb::new();
    std::fs::write(
        file.path(),
        "Dear diary, this is not a database. ".repeat(50),
    )
    .unwrap();
    let before = std::fs::read(file.path()).unwrap();
    assert!(
        open_error(&file)
            .await
            .to_string()
            .contains("not an SQLite database")
    );
    assert_eq!(std::fs::read(file.path()).unwrap(), before);

    // Tables of another program, with the same names.
    let file = TempDb::new();
    let mut raw = file.raw_connection().await;
    sqlx::raw_sql("CREATE TABLE locks (door TEXT, key TEXT); INSERT INTO locks VALUES ('a', 'b')")
        .execute(&mut raw)
        .await
        .unwrap();
    raw.close().await.unwrap();
    let before = std::fs::read(file.path()).unwrap();
    assert!(
        open_error(&file)
            .await
            .to_string()
            .contains("another program")
    );
    assert_eq!(std::fs::read(file.path()).unwrap(), before);

    // A later version of distlock's tables.
    let file = TempDb::new();
    drop(file.store().await);
    let mut raw = file.raw_connection().await;
    sqlx::raw_sql("PRAGMA user_version = 2")
        .execute(&mut raw)
        .await
        .unwrap();
    raw.close().await.unwrap();
    assert!(open_error(&file).await.to_string().contains("version 2"));

    // A directory, and a path in a missing directory.
    let file = TempDb::new();
    std::fs::create_dir(file.path()).unwrap();
    open_error(&file).await;
    let missing = SqliteLock::open(file.0.path().join("no/locks.db"))
        .await
        .unwrap_err();
    assert_eq!(missing.kind(), StoreErrorKind::Permanent);
    assert!(missing.to_string().contains("directory"), "{missing}");
}

/// A corrupt file or an invalid value must not be mistaken for an empty store.
#[tokio::test]
async fn corrupt_file_is_permanent_error() {
    let file = TempDb::new();
    let store = file.store().await;
    for lock in 0..300 {
        granted(&store, &claim_for(&format!("lock {lock:0100}"), 600_000)).await;
    }
    store.close().await.unwrap();
    let mut bytes = std::fs::read(file.path()).unwrap();
    let whole = bytes.clone();
    bytes[4096..].fill(0xa5);
    std::fs::write(file.path(), &bytes).unwrap();
    let damaged = async {
        let store = SqliteLock::open(file.path()).await?;
        store.list("", Page::default()).await
    };
    let error = damaged.await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Permanent, "{error}");
    assert!(error.to_string().contains("damaged"), "{error}");

    std::fs::write(file.path(), &whole).unwrap();
    let store = file.store().await;
    assert_eq!(
        store.list("", Page::default()).await.unwrap().locks.len(),
        100
    );
    let mut raw = file.raw_connection().await;
    let bad = "UPDATE locks SET owner = 'someone' WHERE key = (SELECT min(key) FROM locks)";
    sqlx::query(bad).execute(&mut raw).await.unwrap_err();
    sqlx::raw_sql(&*format!("PRAGMA ignore_check_constraints = 1; {bad}").leak())
        .execute(&mut raw)
        .await
        .unwrap();
    let key: LockKey = format!("lock {:0100}", 0).parse().unwrap();
    let error = store.inspect(&key).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Permanent);
    assert!(error.to_string().contains("someone"), "{error}");
    // An operator can still force-release the lock.
    assert!(store.force_release(&key, None).await.unwrap());
    assert_eq!(store.inspect(&key).await.unwrap(), None);
    granted(&store, &claim_for(key.as_str(), 1000)).await;
}

/// SQLite keeps the side files if two connections close at the same time, since each finds the other still open.
#[tokio::test]
async fn close_deletes_the_side_files() {
    let file = TempDb::new();
    for round in 0..300 {
        file.store().await.close().await.unwrap();
        let files = std::fs::read_dir(file.0.path()).unwrap().count();
        assert_eq!(files, 1, "round {round}");
    }
}

/// Closing any descriptor of the file drops all of the process's SQLite locks on it. The next process to exit would
/// then delete the write-ahead log while it is in use.
#[tokio::test]
async fn examine_preserves_file_locks() {
    let file = TempDb::new();
    let client = file.client().await;
    let early = client.acquire("early").await.unwrap();
    for _ in 0..3 {
        let findings = client.store().examine().await.unwrap();
        for fine in [
            "the file passed the integrity check",
            "this user can write to the file",
        ] {
            assert!(findings.iter().any(|it| it.what == fine), "{findings:?}");
        }
        let mut other = file.worker(&["try", "other"]);
        assert_eq!(other.read_line(), "granted");
        other.assert_success();
        let late = client.acquire("late").await.unwrap();
        for held in ["early", "late"] {
            let mut rival = file.worker(&["try", held]);
            assert_ne!(rival.read_line(), "granted", "{held} has two holders");
            rival.assert_success();
        }
        late.release().await.unwrap();
    }
    early.release().await.unwrap();
}

/// Copying a file closes a descriptor of it, which drops all of the process's POSIX locks on that file.
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
#[tokio::test]
async fn holder_keeps_lock_after_copying_the_directory() {
    let (file, backup) = (TempDb::new(), TempDir::new().unwrap());
    let store = file.store().await;
    let early = claim_for("early", 600_000);
    granted(&store, &early).await;
    for entry in std::fs::read_dir(file.0.path()).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), backup.path().join(entry.file_name())).unwrap();
    }
    // The last process to close the file deletes the write-ahead log.
    let mut other = file.worker(&["close"]);
    other.assert_success();
    granted(&store, &claim_for("late", 600_000)).await;
    for held in ["early", "late"] {
        let mut rival = file.worker(&["try", held]);
        assert_ne!(rival.read_line(), "granted", "{held} has two holders");
        rival.assert_success();
    }
    let renewal = store.renew(&early).await.unwrap();
    assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");

    store.close().await.unwrap();
    file.store().await.close().await.unwrap();
    assert_eq!(std::fs::read_dir(file.0.path()).unwrap().count(), 1);
}

/// That includes the write lock of a statement in progress, which a trigger prolongs here.
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
#[tokio::test]
async fn copying_the_directory_during_a_grant_admits_no_second_holder() {
    let file = TempDb::new();
    let store = file.store().await;
    let slow = "CREATE TRIGGER slow AFTER INSERT ON locks BEGIN SELECT count(*) FROM
        (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200000) SELECT i FROM n); END";
    // Closing this connection would drop the locks too early.
    let mut raw = file.raw_connection().await;
    sqlx::raw_sql(slow).execute(&mut raw).await.unwrap();
    let claim = claim_for("k", 600_000);
    let rival = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        for entry in std::fs::read_dir(file.0.path()).unwrap() {
            std::fs::read(entry.unwrap().path()).unwrap();
        }
        file.worker(&["try", "k"])
    };
    let (own, mut rival) = tokio::join!(store.try_acquire(&claim), rival);
    let is_granted = matches!(own, Ok(lock_core::Attempt::Granted(_)));
    assert!(!(is_granted && rival.read_line() == "granted"));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn renew_reports_loss_after_files_are_deleted() {
    for suffixes in [
        &["", "-wal", "-shm"][..],
        &["-wal", "-shm"],
        &[""],
        &["-wal"],
    ] {
        for has_rival in [false, true] {
            // Until a running process notices, a new one would find the index of a log that is gone.
            if has_rival && suffixes == ["-wal"] {
                continue;
            }
            let case = format!("{suffixes:?}, {has_rival}");
            let file = TempDb::new();
            let store = file.store().await;
            let dedicated = store.dedicated().await.unwrap();
            let (held, reader) = (claim_for("k", 600_000), claim_for("shared", 600_000));
            granted(&store, &held).await;
            let _ = store
                .try_acquire(&reader.with_mode(Mode::READ))
                .await
                .unwrap();
            store.inspect(&held.key).await.unwrap();
            for suffix in suffixes {
                std::fs::remove_file(format!("{}{suffix}", file.path().display())).unwrap();
            }
            let _rival = has_rival.then(|| {
                let mut rival = file.worker(&["hold", "k", "600000"]);
                assert!(rival.read_line().starts_with("held"), "{case}");
                rival
            });

            let renewal = dedicated.renew(&held).await.expect(&case);
            let taken_over = has_rival;
            assert_eq!(renewal, Renewal::Gone { taken_over }, "{case}");
            let renewal = store.renew_all(&[reader.with_mode(Mode::READ)]).await;
            assert!(
                matches!(renewal[0], Ok(Renewal::Gone { .. })),
                "{case}: {renewal:?}"
            );
            granted(&store, &claim_for("new", 600_000)).await;
            let mut late = file.worker(&["try", "new"]);
            assert!(late.read_line().contains("new"), "{case}");
            late.assert_success();
        }
    }
}

/// The row of a granted waiter is deleted by a second statement, which a dropped call does not send.
#[tokio::test]
async fn release_finds_upgraded_hold_that_is_still_queued() {
    let file = TempDb::new();
    let store = file.store().await;
    let reader = claim_for("k", 600_000);
    let _ = store
        .try_acquire(&reader.with_mode(Mode::READ))
        .await
        .unwrap();
    let writer = claims::again(&reader);
    granted(&store, &writer).await;
    let enqueue = "INSERT INTO waiters (key, owner, hold, host, pid, since, alive_until)
        SELECT 'k', ?1, ?2, 'host', 1, now, now + 2000 FROM clock";
    let enqueue = sqlx::query(enqueue)
        .bind(writer.owner.to_string())
        .bind(writer.hold.to_string());
    let mut raw = file.raw_connection().await;
    enqueue.execute(&mut raw).await.unwrap();
    let released = store.release(&writer).await.unwrap();
    assert_eq!(released, Release::Released { holds: 1 });
}

/// SQLite 3.7.0 to 3.51.2 can lose committed data; Cargo.lock decides which version is built in.
#[tokio::test]
async fn bundled_sqlite_has_no_data_loss_warning() {
    let store = TempDb::new().store().await;
    assert_eq!(store.capabilities().warnings, [""; 0]);
}

/// With an older SQLite, the `clock` view that version 0.1.0 created returns NULL.
#[tokio::test]
async fn open_migrates_clock_view_to_julianday() {
    let file = TempDb::new();
    let held = claim_for("k", 600_000);
    granted(&file.store().await, &held).await;
    let mut raw = file.raw_connection().await;
    let old = "DROP VIEW clock; CREATE VIEW clock AS
               SELECT CAST(unixepoch('now', 'subsec') * 1000 + 0.5 AS INTEGER) AS now";
    sqlx::raw_sql(old).execute(&mut raw).await.unwrap();
    let store = file.store().await;
    let clock = "SELECT sql FROM sqlite_schema WHERE name = 'clock'";
    let clock: String = sqlx::query_scalar(clock).fetch_one(&mut raw).await.unwrap();
    assert!(clock.contains("julianday"), "{clock}");
    busy(&store, &claim_for("k", 1000)).await;
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 }
    );
}

/// SQLite would create its auxiliary files with the read-only user as their owner.
#[cfg(unix)]
#[tokio::test]
async fn open_without_write_permission_creates_no_files() {
    use std::os::unix::{fs::PermissionsExt, process::CommandExt};
    let file = TempDb::new();
    let store = file.store().await;
    store.close().await.unwrap();
    let (dir, path) = (file.0.path(), file.path());
    std::fs::set_permissions(dir, PermissionsExt::from_mode(0o777)).unwrap();
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o444)).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_campaign"));
    command.arg("sqlite-worker");
    command.arg("try").arg(&path).arg("k");
    if rustix::process::geteuid().is_root() {
        command.uid(65_534); // root ignores file permissions
    }
    let mut other = Worker::start(&mut command);
    let refusal = other.read_line();
    assert!(refusal.starts_with("Permanent"), "{refusal}");
    assert!(refusal.contains("may not write"), "{refusal}");
    other.assert_success();
    assert_eq!(std::fs::read_dir(dir).unwrap().count(), 1);
}

/// Starts a worker on a private 1 MiB tmpfs.
fn worker_on_tmpfs(prepare: &str, arguments: &str) -> (TempDir, Worker) {
    let dir = tempfile::tempdir().unwrap();
    let script = format!(
        "mount -t tmpfs -o size=1m tmpfs \"$1\" && cd \"$1\" && {prepare} exec \"$2\" sqlite-worker {arguments}"
    );
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", &script, "sh"]);
    command.arg(dir.path()).arg(env!("CARGO_BIN_EXE_campaign"));
    let worker = Worker::start(&mut command);
    (dir, worker)
}

#[cfg(target_os = "linux")]
#[test]
fn full_disk_is_transient_error_and_loses_no_lock() {
    let (_dir, mut worker) = worker_on_tmpfs("", "fill locks.db filler");
    let error = worker.read_line();
    assert!(error.starts_with("Transient"), "{error}");
    assert!(error.contains("is full"), "{error}");
    assert!(worker.read_line().starts_with("kept"));
    worker.assert_success();
}

#[cfg(target_os = "linux")]
#[test]
fn read_only_file_is_permanent_error() {
    let made = "\"$2\" sqlite-worker try locks.db k >&2 &&";
    let file = "mount --bind locks.db locks.db && mount -o remount,bind,ro locks.db &&";
    let disk = "cd / && mount -o remount,ro \"$1\" && cd \"$1\" &&";
    for read_only in [file, disk] {
        let (_dir, mut worker) = worker_on_tmpfs(&format!("{made} {read_only}"), "try locks.db k");
        let error = worker.read_line();
        assert!(error.starts_with("Permanent"), "{error}");
        assert!(error.contains("locks.db"), "{error}");
        worker.assert_success();
    }
}

#[cfg(unix)]
#[test]
fn default_path_is_in_private_state_directory() {
    use std::os::unix::fs::PermissionsExt;
    let home = tempfile::tempdir().unwrap();
    for (variable, dir) in [("XDG_STATE_HOME", "a/b"), ("HOME", "c")] {
        let dir = home.path().join(dir);
        let mut command = Command::new(env!("CARGO_BIN_EXE_campaign"));
        command.arg("sqlite-worker");
        command
            .args(["try", "-", "k"])
            .env_remove("XDG_STATE_HOME")
            .env(variable, &dir);
        let mut worker = Worker::start(&mut command);
        assert_eq!(worker.read_line(), "granted");
        worker.assert_success();
        let state = match variable {
            "HOME" => dir.join(".local/state"),
            _ => dir,
        };
        assert!(state.join("distlock/locks.db").is_file());
        let mode = state
            .join("distlock")
            .metadata()
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o700);
    }
}

/// The migration must also work if several stores run it concurrently.
#[tokio::test]
async fn first_shared_lock_creates_group_table() {
    let file = TempDb::new();
    let store = file.store().await;
    let mut raw = file.raw_connection().await;
    let mut tables = async || -> Vec<String> {
        let tables = "SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY name";
        let tables = sqlx::query_scalar(tables).fetch_all(&mut raw).await;
        tables.unwrap()
    };
    let before = tables().await;
    let claim = claim_for("k", 600_000);
    granted(&store, &claim).await;
    store.release(&claim).await.unwrap();
    assert_eq!(tables().await, before);

    let stores = join_all((0..8).map(|_| file.store())).await;
    let sharing = stores.iter().map(async |store| {
        let claim = crate::support::claim_for("k", 600_000);
        let answer = store.try_acquire(&claim.with_mode(Mode::READ)).await;
        assert!(matches!(answer, Ok(Attempt::Granted(_))), "{answer:?}");
    });
    join_all(sharing).await;
    assert_eq!(tables().await.len(), before.len() + 1);
    // Version 0.1.0 has no groups, so the lock must appear to have an ordinary holder.
    let seen = store.inspect(&claim.key).await.unwrap().unwrap();
    assert_eq!(seen.holder.unwrap().owner, OwnerId::GROUP);
    busy(&store, &claim).await;
}
