//! Faults to inject: in the network, in clocks and in stores.

pub mod clock;
pub mod gate;
pub mod host;
pub mod outages;
pub(crate) mod preload;
pub mod proxy;
pub mod relay;
pub mod resolver;
pub mod seeded_bugs;
pub mod turns;
