//! Runs futures concurrently within one task.

use std::pin::Pin;

use futures_util::future::{self, BoxFuture};

/// Polls all futures concurrently, and returns their outputs in the order of the input.
///
/// `futures_util::future::join_all` generates a lot of code (a task set and a heap) for each type
/// of future. This function erases the type, so that all callers share one copy of that code. The
/// cost is one allocation per future.
pub fn join_all<F>(futures: impl IntoIterator<Item = F>) -> impl Future<Output = Vec<F::Output>>
where
    F: Future<Output: Send> + Send,
{
    let mut slots = Vec::new();
    for future in futures {
        slots.push(Box::pin(future::maybe_done(future)));
    }

    async move {
        let mut erased_futures: Vec<ErasedFuture<'_>> = Vec::with_capacity(slots.len());
        for slot in &mut slots {
            erased_futures.push(slot.as_mut());
        }
        join_erased(erased_futures).await;

        let mut outputs = Vec::with_capacity(slots.len());
        for slot in &mut slots {
            let Some(output) = slot.as_mut().take_output() else {
                unreachable!("all futures have completed")
            };
            outputs.push(output);
        }
        outputs
    }
}

type ErasedFuture<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send)>;

fn join_erased(futures: Vec<ErasedFuture<'_>>) -> BoxFuture<'_, Vec<()>> {
    Box::pin(future::join_all(futures))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn futures_run_concurrently_and_outputs_keep_their_order() {
        // futures_util changes its algorithm above 30 futures.
        for future_count in [0, 3, 100] {
            let started_at = Instant::now();
            let futures = (0..future_count).map(|index| async move {
                sleep(Duration::from_secs(future_count - index)).await;
                index
            });

            assert_eq!(
                super::join_all(futures).await,
                Vec::from_iter(0..future_count)
            );
            assert_eq!(started_at.elapsed().as_secs(), future_count);
        }
    }
}
