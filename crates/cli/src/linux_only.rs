//! Placeholder of a command that only the program for Linux has. `regent-cli-linux` replaces each one by its definition.

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command};

/// Accepts any arguments, but never parses. It has no value, so no `match` needs an arm for it.
#[derive(Debug)]
pub(crate) enum LinuxOnly {}

impl clap::Args for LinuxOnly {
    fn augment_args(command: Command) -> Command {
        let arguments = Arg::new("arguments").num_args(0..).allow_hyphen_values(true);
        command.hide(true).disable_help_flag(true).arg(arguments)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for LinuxOnly {
    fn from_arg_matches(_: &ArgMatches) -> Result<Self, clap::Error> {
        Err(clap::Error::raw(
            ErrorKind::InvalidSubcommand,
            "this command needs Regent for Linux; run it on a machine of the cluster",
        ))
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        match *self {}
    }
}
