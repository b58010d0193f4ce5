//! Checks of histories and of fenced data.

pub mod checker;
pub mod fenced;
pub mod history;
pub mod model;
pub mod protected;
pub mod shared_model;
