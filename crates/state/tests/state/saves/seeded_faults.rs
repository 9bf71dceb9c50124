//! Breaks one promise about saves at a time, and checks that the model notices.

use regent_state::faults::{HOME_FAULT, HomeFault};

use super::{Faults, Model, promise};

/// Regression: both copies of a home were on one machine.
#[test]
#[should_panic(expected = "depends on machine")]
fn copies_on_one_machine_are_found() {
    search(HomeFault::MachinesIgnored);
}

/// Regression: a disk that was mounted again replaced newer saves.
#[test]
#[should_panic(expected = "back in time")]
fn outdated_folder_is_found() {
    search(HomeFault::AnyFolderTrusted);
}

/// Regression: a restored cluster ignored the saves after its backup.
#[test]
#[should_panic(expected = "the restore has changed the saves")]
fn restore_that_ignores_later_saves_is_found() {
    search(HomeFault::ManifestsIgnored);
}

/// Regression: each revert deleted an earlier save.
#[test]
#[should_panic(expected = "lost a recent save")]
fn revert_that_shortens_the_history_is_found() {
    search(HomeFault::RevertShortensHistory);
}

/// Regression: the tolerance stayed 1 while saves failed or hung.
#[test]
#[should_panic(expected = "costs more than three intervals")]
fn ignored_age_is_found() {
    search_promise(HomeFault::AgeIgnored);
}

/// Regression: the loss of one machine filled both others.
#[test]
#[should_panic(expected = "after the loss")]
fn ignored_room_is_found() {
    search_promise(HomeFault::RoomIgnored);
}

#[test]
#[should_panic(expected = "deleted too early")]
fn base_that_is_deleted_too_early_is_found() {
    search_promise(HomeFault::BaseDeletedEarly);
}

fn search_promise(fault: HomeFault) {
    HOME_FAULT.set(Some(fault));
    for seed in 0..100 {
        promise::Model::run(seed);
    }
}

/// Runs the model with a fault until it panics.
fn search(fault: HomeFault) {
    HOME_FAULT.set(Some(fault));
    for seed in 0..100 {
        Model::run(seed, Faults::Disks);
    }
}
