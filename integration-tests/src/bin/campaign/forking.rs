//! Forks while it holds a lock through the blocking API. Exits with 0 if the inherited client is closed in the
//! child, a new one works there, and the parent keeps its lock.

use std::{env, error::Error, process};

use distlock::blocking::Block;
use fork::Fork;

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let url = env::args().nth(2).ok_or("usage: forking URL")?;
    let locks = distlock::connect(&url).block()?;
    let guard = locks.lock("forked").manual_renewal().block()?;
    match fork::fork()? {
        Fork::Child => {
            let inherited = locks.try_acquire("child").block();
            assert!(
                matches!(inherited, Err(distlock::Error::Closed)),
                "{inherited:?}"
            );
            let own = distlock::connect(&url).block()?;
            own.lock("child").with(async |_| ()).block()?;
            let busy = own.try_acquire("forked").block();
            assert!(
                matches!(busy, Err(distlock::Error::Busy { .. })),
                "{busy:?}"
            );
            process::exit(0)
        }
        Fork::Parent(child) => assert_eq!(fork::waitpid(child)?, 0),
    }
    Ok(guard.release().block()?)
}
