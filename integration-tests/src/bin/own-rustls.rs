//! An application that uses rustls with aws-lc-rs, and takes a lock with the settings in its environment.
//!
//! With the argument `install`, it installs its provider first. It prints the outcome and the process's provider.

use rustls::crypto::{CryptoProvider, aws_lc_rs};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if std::env::args().any(|argument| argument == "install") {
        let installed = aws_lc_rs::default_provider().install_default();
        installed.expect("no provider is installed yet");
    }
    match take_lock().await {
        Ok(()) => println!("locked"),
        Err(error) => println!("{error}"),
    }
    match CryptoProvider::get_default() {
        Some(provider) => println!("provider: {:?}", provider.secure_random),
        None => println!("provider: none"),
    }
    // This panics if no provider is installed and a dependency has compiled in a second one.
    #[expect(deprecated, reason = "applications and their libraries still call it")]
    let own = rustls::ClientConfig::builder();
    println!("own TLS: {:?}", own.crypto_provider().secure_random);
}

async fn take_lock() -> distlock::Result<()> {
    let locks = distlock::LockConfig::from_env()?.connect().await?;
    locks.acquire("k").await?.release().await
}
