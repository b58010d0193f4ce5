//! Registers instruments with every enabled version of `metrics`.

#[cfg(feature = "metrics-0_25")]
mod fanout;

/// Runs `create`, which describes and creates instruments. Any that are created elsewhere reach only `metrics` 0.24.
pub(crate) fn register<T>(create: impl FnOnce() -> T) -> T {
    #[cfg(feature = "metrics-0_25")]
    return metrics::with_recorder(|old| {
        metrics_0_25::with_recorder(|new| {
            metrics::with_local_recorder(&fanout::Fanout(old, new), create)
        })
    });
    #[cfg(not(feature = "metrics-0_25"))]
    create()
}
