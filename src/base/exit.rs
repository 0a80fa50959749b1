//! Defines the exit statuses, and the only functions that may call `std::process::exit`. Statuses 3
//! to 5 are Ringfort's own, and the others come from `sysexits.h`.

/// An exit status. The numbers are part of the command line's contract.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Ok = 0,
    /// A check, such as one of `ringfort doctor`, failed.
    CheckFailed = 3,
    /// A check gave a warning.
    CheckWarned = 4,
    /// The process ends so that another release can start, during an upgrade or a rollback.
    SwitchingRelease = 5,
    /// The command line is wrong.
    Usage = 64,
    /// The input or the stored data is invalid.
    BadData = 65,
    NoInput = 66,
    /// The service is unreachable, or temporarily refuses requests.
    Unavailable = 69,
    /// A bug in Ringfort.
    Internal = 70,
    Io = 74,
    /// A later attempt may succeed.
    TryAgain = 75,
    Denied = 77,
    Config = 78,
}

impl Exit {
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The meaning of the status, for reports.
    pub fn description(self) -> &'static str {
        match self {
            Self::Ok => "all went well",
            Self::CheckFailed => "a check failed",
            Self::CheckWarned => "a check warned",
            Self::SwitchingRelease => "another release takes over",
            Self::Usage => "the command line is wrong",
            Self::BadData => "data is damaged or of something else",
            Self::NoInput => "an input is missing",
            Self::Unavailable => "something that it needs is not to be had",
            Self::Internal => "a bug of ours",
            Self::Io => {
                "reading or writing failed, so that nothing in memory may be trusted to reach the disk"
            }
            Self::TryAgain => "it could not start, and a later try may succeed",
            Self::Denied => "the operating system does not allow it",
            Self::Config => "the configuration is wrong",
        }
    }

    pub fn from_code(code: i32) -> Option<Self> {
        use Exit::{
            BadData, CheckFailed, CheckWarned, Config, Denied, Internal, Io, NoInput, Ok,
            SwitchingRelease, TryAgain, Unavailable, Usage,
        };
        let all = [
            Ok,
            CheckFailed,
            CheckWarned,
            SwitchingRelease,
            Usage,
            BadData,
            NoInput,
            Unavailable,
            Internal,
            Io,
            TryAgain,
            Denied,
            Config,
        ];
        all.into_iter().find(|exit| i32::from(exit.code()) == code)
    }
}

/// Ends the process at once, without unwinding or flushing. Use it when restarting one subsystem is
/// not enough. For example, after a failed fsync nothing in memory can be trusted to reach the
/// disk. The parent process (the supervisor) then starts a new server process.
pub fn die(exit: Exit) -> ! {
    #[expect(
        clippy::disallowed_methods,
        clippy::exit,
        reason = "the one place that may"
    )]
    std::process::exit(i32::from(exit.code()))
}

/// Ends the process at once with status 1, which is not in [`Exit`]. Fault injection uses this to
/// simulate a library that calls `exit`.
pub fn die_for_injected_fault() -> ! {
    #[expect(
        clippy::disallowed_methods,
        clippy::exit,
        reason = "a drill: this is what it is for"
    )]
    std::process::exit(1)
}
