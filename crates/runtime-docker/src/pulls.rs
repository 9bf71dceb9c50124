//! Runs the pulls of starts in the background, so that a large image can take any time.
//!
//! A start waits for its pull only briefly. The next run of the start finds the pull here. The engine cancels a pull
//! when its request is closed, so a stop of the session only has to drop the entry.

use std::time::Duration;

use regent_runtime::{RuntimeError, RuntimeEvent, SessionRef, StartSpec};
use regent_types::image::ImageReference;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::backend::{Backend, Pull};
use crate::images::{self, ImageError};

/// Time without progress after which the reason of a session says so. The pull goes on until its timeout.
const STALL_NOTICE_DELAY: Duration = Duration::from_secs(20);

impl Backend {
    /// Makes the image of a start available. Returns [`RuntimeError::Waiting`] while the pull goes on.
    pub(crate) async fn pull_image(
        &self,
        spec: &StartSpec,
        image: &ImageReference,
    ) -> Result<(), RuntimeError> {
        let session = spec.session.clone();
        let earlier = self.pulls.lock().remove(&session);
        let (mut pull, wait) = match earlier {
            Some(pull) if pull.start_id == spec.start_id => (pull, self.options.wait.later),
            Some(_) | None => (self.begin_pull(spec, image.clone()), self.options.wait.first),
        };

        let Ok(joined) = timeout(wait, &mut pull.task).await else {
            let (progress, reported_at) = pull.progress.borrow().clone();
            let mut condition = format!("its image: {progress}");
            if reported_at.elapsed() >= STALL_NOTICE_DELAY {
                condition += "; the pull makes no progress";
            }
            self.pulls.lock().insert(session, pull);
            return Err(RuntimeError::Waiting { condition });
        };
        joined.map_err(|panic| RuntimeError::StartFailed {
            session,
            reason: panic.to_string(),
        })?
    }

    /// Cancels the pull for this start of a session, or for an older one.
    pub(crate) fn cancel_pull(&self, stopped: &SessionRef) {
        self.pulls
            .lock()
            .retain(|session, pull| *session != stopped.session || pull.start_id > stopped.start_id);
    }

    fn begin_pull(&self, spec: &StartSpec, image: ImageReference) -> Pull {
        let (last_progress, progress) = watch::channel((image.to_string(), Instant::now()));
        let events = self.events.clone();
        let session = spec.session.clone();
        let report = move |message: String, percent| {
            last_progress.send_replace((message.clone(), Instant::now()));
            // An error means that there is no subscriber.
            let _ = events.send(RuntimeEvent::Progress {
                session: session.clone(),
                message,
                percent,
            });
        };

        let docker = self.docker.clone();
        let options = self.options.clone();
        let session = spec.session.clone();
        let task = tokio::spawn(async move {
            match images::ensure(&docker, &options, &image, report).await {
                Ok(()) => Ok(()),
                Err(ImageError::Permanent(reason)) => Err(RuntimeError::InvalidSpec { session, reason }),
                Err(ImageError::Temporary(reason)) => Err(RuntimeError::StartFailed { session, reason }),
            }
        });
        Pull {
            start_id: spec.start_id,
            task: AbortOnDropHandle::new(task),
            progress,
        }
    }
}
