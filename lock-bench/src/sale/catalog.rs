//! The items of a sale.

use std::hash::{DefaultHasher, Hash, Hasher};

/// The number of items in a sale of many items.
pub const MANY_ITEMS: usize = 1_000;

/// Items with one lock each, whose popularity follows Zipf's law with exponent 1.
pub struct Catalog {
    prefix: String,
    cumulative_weights: Vec<f64>,
}

impl Catalog {
    /// Names the items `PREFIX/0`, `PREFIX/1` and so on.
    pub fn new(prefix: &str, items: usize) -> Self {
        let sums = (1..=items).scan(0.0, |sum, rank| {
            *sum += 1.0 / rank as f64;
            Some(*sum)
        });
        Self {
            prefix: prefix.to_owned(),
            cumulative_weights: sums.collect(),
        }
    }

    /// Returns the key of a pseudorandom item. A buyer chooses the same item in every run.
    pub fn choose(&self, buyer: u64) -> String {
        let mut hasher = DefaultHasher::new();
        buyer.hash(&mut hasher);
        let sums = &self.cumulative_weights;
        let point = hasher.finish() as f64 / u64::MAX as f64 * sums[sums.len() - 1];
        self.key(sums.partition_point(|sum| *sum < point))
    }

    /// Returns the key of an item; item 0 is the most popular.
    pub fn key(&self, item: usize) -> String {
        format!("{}/{item}", self.prefix)
    }
}
