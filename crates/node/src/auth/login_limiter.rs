//! Limits logins, both failed and successful ones.
//!
//! Failures are counted per user and address, which prevents guessing one account, and per address, which
//! prevents trying many accounts. An attacker cannot lock a user out, because their failures count only for
//! their own address.
//!
//! Each node counts in memory. A cluster of three nodes therefore allows three times as many attempts, which is
//! still far too few for guessing. Memory is bounded: at the limit, the oldest window is dropped.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::api::error::{ApiError, Result};

/// Failures per window for one user from one address.
const MAX_FAILURES_PER_USER: u32 = 10;
/// Failures per window from one address, which many users may share.
const MAX_FAILURES_PER_ADDRESS: u32 = 60;
/// Successful logins per window with one account. Each writes to the log. Many jobs may share an account.
const MAX_USES: u32 = 120;
/// Steps of sign-ins per window from one address, whatever their result. Many cause a request to a provider.
const MAX_REQUESTS: u32 = 1_200;
/// Duration of a window.
const WINDOW: Duration = Duration::from_mins(1);
/// Maximum number of tracked windows.
const MAX_KEYS: usize = 10_000;
/// Length to which the user name is truncated, in bytes. The name is not validated yet.
const MAX_NAME_BYTES: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    User(String, Option<IpAddr>),
    Address(IpAddr),
    /// Hash of a valid credential. Counts successes too.
    Credential([u8; 32]),
    Requests(Option<IpAddr>),
}

#[derive(Debug, Clone, Copy)]
struct Window {
    began: Instant,
    failures: u32,
}

/// Counts failed logins per window.
#[derive(Debug, Default)]
pub struct LoginLimiter {
    windows: Mutex<BTreeMap<Key, Window>>,
}

/// A login attempt. It counts as failed unless [`LoginAttempt::discard`] is called.
#[derive(Debug)]
pub struct LoginAttempt<'a> {
    limiter: &'a LoginLimiter,
    keys: Vec<Key>,
}

impl LoginLimiter {
    pub(crate) const fn new() -> Self {
        Self {
            windows: Mutex::new(BTreeMap::new()),
        }
    }

    /// Starts an attempt, or answers 429 if there were too many failures.
    pub fn begin(&self, user: &str, address: Option<IpAddr>, now: Instant) -> Result<LoginAttempt<'_>> {
        let mut keys = vec![user_key(user, address)];
        keys.extend(address.map(Key::Address));
        self.count(keys, now)
    }

    /// Counts the use of a valid credential, or answers 429 if it was used too often.
    pub fn admit(&self, hash: [u8; 32], now: Instant) -> Result<()> {
        self.count(vec![Key::Credential(hash)], now).map(drop)
    }

    /// Counts a request of any result, or answers 429 if the address has sent too many.
    pub fn admit_request(&self, address: Option<IpAddr>, now: Instant) -> Result<()> {
        self.count(vec![Key::Requests(address)], now).map(drop)
    }

    fn count(&self, keys: Vec<Key>, now: Instant) -> Result<LoginAttempt<'_>> {
        let mut windows = self.windows.lock();
        for key in &keys {
            let (limit, what) = match key {
                Key::User(..) => (MAX_FAILURES_PER_USER, "failed logins"),
                Key::Address(_) => (MAX_FAILURES_PER_ADDRESS, "failed logins"),
                Key::Requests(_) => (MAX_REQUESTS, "requests from this address"),
                Key::Credential(_) => (MAX_USES, "logins"),
            };
            if let Some(window) = windows.get(key) {
                let left = WINDOW.saturating_sub(now.duration_since(window.began));
                if window.failures >= limit && !left.is_zero() {
                    metrics::counter!("regent_logins_rate_limited_total").increment(1);
                    return Err(ApiError::busy(
                        format!("too many {what}; try again later"),
                        left.as_secs() + 1,
                    ));
                }
            }
        }
        for key in &keys {
            count_failure(&mut windows, key, now);
        }
        Ok(LoginAttempt { limiter: self, keys })
    }
}

impl LoginAttempt<'_> {
    /// Removes the attempt from the failure counts.
    pub fn discard(self) {
        let mut windows = self.limiter.windows.lock();
        for key in &self.keys {
            if let Some(window) = windows.get_mut(key) {
                window.failures = window.failures.saturating_sub(1);
                if window.failures == 0 {
                    windows.remove(key);
                }
            }
        }
    }
}

fn count_failure(windows: &mut BTreeMap<Key, Window>, key: &Key, now: Instant) {
    if let Some(window) = windows.get_mut(key) {
        if now.duration_since(window.began) >= WINDOW {
            *window = Window {
                began: now,
                failures: 0,
            };
        }
        window.failures += 1;
        return;
    }
    if windows.len() >= MAX_KEYS {
        windows.retain(|_, window| now.duration_since(window.began) < WINDOW);
    }
    if windows.len() >= MAX_KEYS {
        let oldest = windows
            .iter()
            .min_by_key(|(_, window)| window.began)
            .map(|(key, _)| key.clone());
        oldest.and_then(|key| windows.remove(&key));
    }
    windows.insert(
        key.clone(),
        Window {
            began: now,
            failures: 1,
        },
    );
}

fn user_key(user: &str, address: Option<IpAddr>) -> Key {
    let end = (0..=user.len().min(MAX_NAME_BYTES))
        .rev()
        .find(|at| user.is_char_boundary(*at))
        .unwrap_or(0);
    Key::User(user[..end].to_owned(), address)
}

/// Returns the network of an address. An IPv6 client usually controls a whole /64 network.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6((v6.to_bits() & !u128::from(u64::MAX)).into()),
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// Failed logins on this node.
pub static LOGIN_LIMITER: LoginLimiter = LoginLimiter::new();

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn failures_are_limited_per_user_and_window() {
        let (limiter, start) = (LoginLimiter::new(), Instant::now());
        for _ in 0..MAX_FAILURES_PER_USER {
            limiter.begin("a", None, start).unwrap();
        }
        assert!(limiter.begin("a", None, start).is_err());
        assert!(
            limiter.begin("b", None, start).is_ok(),
            "another user is not affected"
        );
        assert!(limiter.begin("a", None, start + WINDOW).is_ok());
    }

    /// Ten wrong passwords per minute, from any address, locked out `admin`.
    #[test]
    fn attacker_cannot_lock_a_user_out() {
        let (limiter, now) = (LoginLimiter::new(), Instant::now());
        let stranger: IpAddr = "192.0.2.1".parse().unwrap();
        while limiter.begin("admin", Some(stranger), now).is_ok() {}
        assert!(limiter.begin("admin", Some(HOME), now).is_ok());
    }

    #[test]
    fn failures_are_limited_per_address_over_all_users() {
        let (limiter, now) = (LoginLimiter::new(), Instant::now());
        for n in 0..MAX_FAILURES_PER_ADDRESS {
            limiter.begin(&format!("user-{n}"), Some(HOME), now).unwrap();
        }
        assert!(limiter.begin("one-more", Some(HOME), now).is_err());
        let neighbour: IpAddr = "192.0.2.1".parse().unwrap();
        assert!(limiter.begin("one-more", Some(neighbour), now).is_ok());
    }

    #[test]
    fn successful_logins_are_no_failures() {
        let (limiter, now) = (LoginLimiter::new(), Instant::now());
        for _ in 0..MAX_FAILURES_PER_ADDRESS * 2 {
            limiter.begin("a", Some(HOME), now).unwrap().discard();
        }
    }

    #[test]
    fn tracked_windows_are_bounded() {
        let (limiter, now) = (LoginLimiter::new(), Instant::now());
        for n in 0..MAX_KEYS + 10 {
            limiter.begin(&format!("user-{n}"), None, now).unwrap();
        }
        assert_eq!(limiter.windows.lock().len(), MAX_KEYS);
    }

    #[test]
    fn ipv6_addresses_are_grouped_by_network() {
        let key = |text: &str| network(text.parse().unwrap());
        assert_eq!(key("2001:db8::1"), key("2001:db8::ffff"));
        assert_ne!(key("2001:db8::1"), key("2001:db8:0:1::1"));
        assert_eq!(key("::ffff:127.0.0.1"), key("127.0.0.1"));
    }
}
