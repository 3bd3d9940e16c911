//! Runs one operation per key with bounded concurrency, and collects the results in the order of the keys.

use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::error::CommandError;

/// The maximum number of operations that one command runs concurrently.
const IN_FLIGHT_MAX: usize = 128;

/// Runs `operation` for each of `items` and collects the results in the order of `items`.
///
/// After a failure, no further operation is started. Operations that are already in flight may still take
/// effect.
pub async fn gather<I, T, F>(items: I, operation: impl Fn(I::Item) -> F) -> Result<Vec<T>, CommandError>
where
    I: IntoIterator,
    F: Future<Output = Result<T, CommandError>>,
{
    stream::iter(items.into_iter().map(operation)).buffered(IN_FLIGHT_MAX).try_collect().await
}

/// Like [`gather`], but returns the sum of the results.
pub async fn sum<I, F>(items: I, operation: impl Fn(I::Item) -> F) -> Result<i64, CommandError>
where
    I: IntoIterator,
    F: Future<Output = Result<i64, CommandError>>,
{
    Ok(gather(items, operation).await?.into_iter().sum())
}
