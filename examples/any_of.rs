//! Uses any free one of four GPUs for a minute. Start more than four copies, and kill one.
//!
//! `cargo run --features sqlite --example any_of [URL [SECONDS TO WAIT]]`

use std::time::Duration;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let locks = distlock::connect(args.next().as_deref().unwrap_or("sqlite:")).await?;
    let wait = Duration::from_secs(args.next().map_or(Ok(600), |seconds| seconds.parse())?);

    let any = locks.lock_any("gpu", 4).ttl(Duration::from_secs(5));
    any.wait(wait).with(async |gpu, _| train(gpu).await).await?;
    Ok(())
}

async fn train(gpu: u32) {
    println!("{gpu}");
    tokio::time::sleep(Duration::from_secs(60)).await;
}
