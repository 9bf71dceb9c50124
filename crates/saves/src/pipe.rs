//! The helper's end of the pipe, which all threads of a job share.
//!
//! `rustic_core` skips a file that it cannot read or store, and goes on. So the pipe keeps the first failure of any thread.
//! Invariant: after a failure, the only message is the report of that failure.

use std::io::{self, Read, Write};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::protocol::{self, Outcome, Reply, Request};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Pipe {
    ends: Mutex<Ends>,
    failure: OnceLock<Error>,
    progress: Mutex<Progress>,
}

struct Ends {
    input: Box<dyn Read + Send>,
    output: Box<dyn Write + Send>,
}

struct Progress {
    /// Bytes that the job has read or written so far.
    sum: u64,
    reported_at: Instant,
}

impl Pipe {
    pub(crate) fn new(input: impl Read + Send + 'static, output: impl Write + Send + 'static) -> Self {
        Self {
            ends: Mutex::new(Ends {
                input: Box::new(input),
                output: Box::new(output),
            }),
            failure: OnceLock::new(),
            progress: Mutex::new(Progress {
                sum: 0,
                reported_at: Instant::now(),
            }),
        }
    }

    /// Returns the body of the reply, or `None` for a refusal.
    pub(crate) fn ask(&self, request: &Request, body: &[u8]) -> Result<Option<Vec<u8>>> {
        let Ends { input, output } = &mut *self.ends.lock();
        self.check()?;
        match protocol::write(output, request, body).and_then(|()| protocol::read(input)) {
            Ok((Reply::Yes, body)) => Ok(Some(body)),
            Ok((Reply::No, _)) => Ok(None),
            Ok((Reply::Failed(text), _)) => Err(self.fail(Error::Store(text))),
            Err(error) => Err(self.fail(Error::Store(error.to_string()))),
        }
    }

    /// Counts bytes that were read or written. Fails if the job has failed.
    ///
    /// Long loops that move no bytes pass 0, to keep reporting progress and to stop after a failure.
    pub(crate) fn advance(&self, bytes: usize) -> Result<()> {
        let Progress { sum, reported_at } = &mut *self.progress.lock();
        *sum += bytes as u64;
        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            self.ask(&Request::Progress(*sum), &[])?;
            *reported_at = Instant::now();
        }
        self.check()
    }

    /// Fails the job, and returns its first failure.
    pub(crate) fn fail(&self, error: Error) -> Error {
        self.failure.get_or_init(|| error).clone()
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    pub(crate) fn finish(&self, outcome: Result<Outcome>) -> io::Result<()> {
        let last = match self.check().and(outcome).map_err(|error| self.fail(error)) {
            Err(error @ Error::Damaged(_)) => Request::Damaged(error.to_string()),
            Err(error @ Error::NoRoom) => Request::NoRoom(error.to_string()),
            outcome => Request::Done(outcome.map_err(|error| error.to_string())),
        };
        protocol::write(&mut self.ends.lock().output, &last, &[])
    }
}
