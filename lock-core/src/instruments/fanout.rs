//! Reports to `metrics` 0.24 and 0.25, each of which has its own global recorder.
//!
//! Cargo features must be additive: a library that enables 0.25 must not silence an application on 0.24.

use std::sync::Arc;

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use metrics_0_25 as new;

/// A recorder or an instrument of each version.
pub(super) struct Fanout<Old, New>(pub(super) Old, pub(super) New);

macro_rules! recorder_methods {
    ($instrument:ident, $describe:ident, $register:ident) => {
        fn $describe(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
            let new_name = name.as_str().to_owned().into();
            let new_unit = unit.and_then(|unit| new::Unit::from_string(unit.as_str()));
            self.1
                .$describe(new_name, new_unit, text.to_string().into());
            self.0.$describe(name, unit, text);
        }

        fn $register(&self, key: &Key, metadata: &Metadata<'_>) -> $instrument {
            let old = self.0.$register(key, metadata);
            let new = self.1.$register(&new_key(key), &new_metadata(metadata));
            $instrument::from_arc(Arc::new(Fanout(old, new)))
        }
    };
}

impl Recorder for Fanout<&dyn Recorder, &dyn new::Recorder> {
    recorder_methods!(Counter, describe_counter, register_counter);
    recorder_methods!(Gauge, describe_gauge, register_gauge);
    recorder_methods!(Histogram, describe_histogram, register_histogram);
}

fn new_key(key: &Key) -> new::Key {
    let labels = key
        .labels()
        .map(|it| new::Label::new(it.key().to_owned(), it.value().to_owned()));
    new::Key::from_parts(key.name().to_owned(), labels.collect::<Vec<_>>())
}

/// All of distlock's metrics have the default level.
fn new_metadata<'a>(metadata: &Metadata<'a>) -> new::Metadata<'a> {
    new::Metadata::new(metadata.target(), new::Level::INFO, metadata.module_path())
}

macro_rules! forward {
    ($value:ty: $($method:ident),*) => {$(
        fn $method(&self, value: $value) {
            self.0.$method(value);
            self.1.$method(value);
        }
    )*};
}

impl CounterFn for Fanout<Counter, new::Counter> {
    forward!(u64: increment, absolute);
}

impl GaugeFn for Fanout<Gauge, new::Gauge> {
    forward!(f64: increment, decrement, set);
}

impl HistogramFn for Fanout<Histogram, new::Histogram> {
    forward!(f64: record);
}
