//! A shared folder with another id is another folder.

use crate::harness::script::{play, settle, two_machines};

/// Regression: after a drain, the session had an empty folder of the same name.
#[test]
fn session_and_home_move_only_to_the_same_folder() {
    for (ids, end, expected) in [
        ("team:one", "sessions", "s running on b"),
        ("", "sessions", "s running on b"),
        ("team:two", "sessions", "s running on a, generation 1"),
        ("team:two", "stop s", "for t on a"),
    ] {
        let mut world = two_machines();
        play(
            &mut world,
            &format!(
                "folder-ids a ids=team:one
                 folder-ids b ids={ids}
                 template t folders=team:*
                 create s template=t persistent replace
                 obey a
                 {end}
                 uncordon b
                 drain a"
            ),
        );
        settle(&mut world);
        let records = world.step("sessions") + &world.step("homes");
        assert!(records.contains(expected), "{ids}: {records}");
    }
}

#[test]
fn deadline_is_refused_if_only_another_folder_is_left() {
    play(
        &mut two_machines(),
        "folder-ids a ids=team:one
         folder-ids b ids=team:two
         template t folders=team:*
         create s template=t persistent
         obey a
         uncordon b
         drain a deadline=1h -> its shared folder team has other files",
    );
}
