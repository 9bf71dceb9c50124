//! Finds the next action for a session that does not run.
//!
//! Invariant: an action is offered only if its rule accepts it from this caller. Each candidate is evaluated on a draft, so the advice
//! cannot differ from the decision.

use regent_types::next_action::{NextAction, NextRequest};
use regent_types::{CommandId, Time, TokenId};

use super::hosts::{leaves_at_wake, outwaits_host_timeout};
use super::loss_policy::{is_restored_automatically, may_move_without_stop, may_write_to_folder};
use super::requests::SessionOperation;
use super::update::UpdateSession;
use crate::evaluate::Draft;
use crate::meta::{Caller, Leadership, Meta};
use crate::operation::{Operation, Request};
use crate::record::{Agent, Resources, Session, SessionState, Sleep};
use crate::state::State;

/// The question of one caller about one session.
struct Advisor<'a> {
    state: &'a State,
    session: &'a Session,
    token: &'a TokenId,
    now: u64,
}

impl State {
    /// Returns the advice for the holder of a token at cluster time `now`, or `None` if the session runs or is on its way.
    pub fn next_action(&self, session: &Session, token: &TokenId, now: u64) -> Option<NextAction> {
        let advisor = Advisor {
            state: self,
            session,
            token,
            now,
        };
        let (request, explanation) = if session.is_deleted {
            return None;
        } else if session.state.is_final() {
            advisor.after_end()
        } else if leaves_at_wake(self, session) && advisor.attempt(NextRequest::Wake).is_ok() {
            let text = "Its programs are paused on a machine that is offline. They continue if that returns. \
                        A wake ends them, and starts it on another machine.";
            (NextRequest::Wake, text.to_owned())
        } else if let Some(agent) = advisor.awaited_agent() {
            advisor.without_machine(agent)
        } else if matches!(session.state, SessionState::Hibernated { is_wanted: false, .. }) {
            advisor.while_asleep()
        } else {
            return None;
        };
        Some(NextAction::new(&session.name, request, explanation))
    }
}

impl Advisor<'_> {
    fn after_end(&self) -> (NextRequest, String) {
        let Err(why) = self.attempt(NextRequest::Restart) else {
            let is_from_save = self.files_are_gone() && self.saved_at().is_some();
            let files = match self.saved_at() {
                Some(at) if is_from_save => format!("the files of its save of {at}"),
                Some(_) | None => "its files".to_owned(),
            };
            return (NextRequest::Restart, format!("It can start again, with {files}."));
        };
        if let Some(update) = self.update() {
            return update;
        }
        // A lack of room passes, so it is no reason to leave files behind.
        if self.files_are_gone() && self.attempt(NextRequest::EmptyHome).is_ok() {
            let text = "Its files are out of reach, and no save can replace them. It can start without them.";
            return (NextRequest::EmptyHome, text.to_owned());
        }
        (NextRequest::None, format!("It cannot start now: {why}."))
    }

    fn while_asleep(&self) -> (NextRequest, String) {
        let Err(why) = self.attempt(NextRequest::Wake) else {
            let text = if self.session.state.sleep() == Some(Sleep::Paused) {
                "Its programs are paused, and continue when it wakes."
            } else {
                "Its programs have ended. It wakes with its files."
            };
            return (NextRequest::Wake, text.to_owned());
        };
        self.update()
            .unwrap_or_else(|| (NextRequest::None, format!("It cannot wake now: {why}.")))
    }

    fn without_machine(&self, agent: &Agent) -> (NextRequest, String) {
        let Self { state, session, .. } = self;
        let may_move = is_restored_automatically(state, session) || may_move_without_stop(state, session);
        let moves_at = if may_move && !outwaits_host_timeout(state, session) && !state.replacement_is_paused()
        {
            agent.host_lost_at()
        } else {
            None
        };
        let mut text = match moves_at {
            Some(at) => format!(
                "Unless its machine returns by {}, it moves to another one.",
                Time::from(at)
            ),
            None if may_write_to_folder(session) => {
                "It waits for its machine, where it may still write to a shared folder.".to_owned()
            }
            None => "It waits for its machine.".to_owned(),
        };
        if let Some(at) = self.saved_at()
            && self.attempt(NextRequest::FromSave).is_ok()
        {
            let text =
                format!("{text} It can continue elsewhere now, without the changes since its save of {at}.");
            return (NextRequest::FromSave, text);
        }
        if moves_at.is_none() {
            text += " If that does not return, an operator can declare it lost.";
        }
        (NextRequest::None, text)
    }

    fn update(&self) -> Option<(NextRequest, String)> {
        let text = "Its template or your rights have changed. It can start with the current settings, and with its files.";
        let helps = self.state.is_outdated(self.session) && self.attempt(NextRequest::Update).is_ok();
        helps.then(|| (NextRequest::Update, text.to_owned()))
    }

    /// Returns the offline agent that has the program or the newest files of the session.
    fn awaited_agent(&self) -> Option<&Agent> {
        let saves = self
            .state
            .saves_of_session(self.session)
            .filter(|saves| saves.is_enabled());
        let has_no_program = self.session.state.sleep() == Some(Sleep::Stopped);
        let id = match &saves {
            // With its last save, a stopped session needs nothing of its machine.
            Some(saves) if has_no_program && saves.is_final() => return None,
            Some(saves) if has_no_program => &saves.writer,
            Some(_) | None => self.session.agent.as_ref()?,
        };
        self.state
            .agent(id)
            .map(|agent| &**agent)
            .filter(|agent| !agent.is_online())
    }

    /// Returns true if the home of the session was deleted, or its agent was given up.
    fn files_are_gone(&self) -> bool {
        let Self { state, session, .. } = self;
        let agent = session.agent.as_ref().map(|id| state.agent(id));
        let has_lost_agent =
            agent.is_some_and(|agent| agent.is_none_or(|agent| agent.is_lost && !agent.is_online()));
        has_lost_agent || crate::workloads::homes::claim::select_again(state, session, false).is_err()
    }

    fn saved_at(&self) -> Option<Time> {
        let saves = self
            .state
            .saves_of_session(self.session)
            .filter(|saves| saves.is_enabled())?;
        Some(saves.restore_point()?.at.into())
    }

    /// Evaluates a request without any effect. The error is the reason of its rejection.
    fn attempt(&self, request: NextRequest) -> Result<(), String> {
        let session = self.session;
        let arguments = SessionOperation {
            name: session.name.clone(),
            command: CommandId::new("next-action").expect("the id is valid"),
            reason: String::new(),
            if_match: None,
            empty_home: request == NextRequest::EmptyHome,
            id: Some(session.id),
            from_save: request == NextRequest::FromSave,
        };
        let operation = match request {
            NextRequest::None => return Ok(()),
            NextRequest::Wake => Operation::WakeSession(arguments),
            NextRequest::Restart | NextRequest::FromSave | NextRequest::EmptyHome => {
                Operation::RestartSession(arguments)
            }
            NextRequest::Update => {
                let template = self
                    .state
                    .template(&session.template)
                    .ok_or("its template was deleted")?;
                Operation::UpdateSession(Box::new(UpdateSession {
                    request: arguments,
                    manifest: template.manifest.clone(),
                    based_on: template.changed,
                    program: session.options.chosen.program.clone(),
                    size: None,
                    resources: Resources::default(),
                }))
            }
        };
        let request = Request {
            caller: Caller::Token(self.token.clone()),
            idempotency: None,
            operation,
        };
        let meta = Meta {
            leadership: Leadership::default(),
            at: self.state.log_time() + self.now.saturating_sub(self.state.now),
        };
        let (_, evaluation) = Draft::of(self.state)
            .evaluate(&meta, &request)
            .map_err(|error| error.to_string())?;
        evaluation
            .applied
            .map(drop)
            .map_err(|rejection| rejection.to_string())
    }
}
