//! Delays that double between attempts.
//!
//! Clients use full jitter, as described in "Exponential Backoff And Jitter" (AWS Architecture Blog, 2015). A fixed delay plus
//! jitter would let all clients that lost the same node return at the same time.

use std::time::Duration;

/// Limits the exponent. After 20 doublings, the delay has reached its maximum for all practical settings.
const MAX_DOUBLINGS: u32 = 20;

/// Generator of delays between retries.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    retries: u32,
}

impl Backoff {
    /// Creates a generator. The first delay is between zero and `initial`; this maximum doubles with each delay up to
    /// `max`.
    pub fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            retries: 0,
        }
    }

    /// Returns the maximum of the next delay.
    pub fn ceiling(&self) -> Duration {
        self.initial
            .saturating_mul(1 << self.retries.min(MAX_DOUBLINGS))
            .min(self.max)
    }

    /// Returns the next delay, with full jitter.
    pub fn next_delay(&mut self) -> Duration {
        self.next_ceiling().mul_f64(rand::random::<f64>())
    }

    /// Returns the next delay, in the upper half of its range.
    pub fn next_long_delay(&mut self) -> Duration {
        self.next_ceiling().mul_f64(rand::random_range(0.5..1.0))
    }

    /// Returns the next delay, without jitter.
    pub fn next_ceiling(&mut self) -> Duration {
        let ceiling = self.ceiling();
        self.retries = self.retries.saturating_add(1);
        ceiling
    }

    /// Starts again with the initial maximum. Call this after a success.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        let mut ceilings = Vec::new();
        for _ in 0..100 {
            let ceiling = backoff.ceiling();
            assert!(backoff.next_delay() <= ceiling);
            ceilings.push(ceiling.as_millis());
        }
        assert_eq!(ceilings[..8], [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        assert_eq!(ceilings[99], 5000);
        backoff.reset();
        assert_eq!(backoff.ceiling(), Duration::from_millis(100));
    }
}
