//! Names of tasks, and of the owners under which they open their volumes.

use crate::proto::{Task, TaskKind};

const OWNER_PREFIX: &str = "xsan-task-";

impl TaskKind {
    /// The word for this kind in ids and in output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Export => "export",
            Self::Import => "import",
            Self::Restore => "restore",
            Self::Move => "move",
            Self::Erase => "erase",
            Self::Removal => "removal",
            Self::Drain => "drain",
        }
    }

    /// The id of the task of this kind with this number, for example `import-17`.
    pub fn id(self, number: impl Into<u64>) -> String {
        format!("{}-{}", self.name(), number.into())
    }

    /// Splits an id into its kind and its number.
    pub fn parse(id: &str) -> Option<(Self, u64)> {
        let (name, number) = id.split_once('-')?;
        let kinds =
            [Self::Export, Self::Import, Self::Restore, Self::Move, Self::Erase, Self::Removal, Self::Drain];
        Some((kinds.into_iter().find(|kind| kind.name() == name)?, number.parse().ok()?))
    }
}

impl Task {
    /// The id that users see.
    pub fn id(&self) -> String {
        self.kind().id(self.number)
    }

    /// Whether the task changes its volume, and so holds it.
    pub fn writes(&self) -> bool {
        self.kind() != TaskKind::Export
    }

    /// The owner that may open the volume of an import or restore, as the NBD export `VOLUME~OWNER`.
    pub fn owner(&self) -> String {
        format!("{OWNER_PREFIX}{}", self.number)
    }

    /// The task that an owner belongs to, if any.
    pub fn number_of_owner(owner: &str) -> Option<u64> {
        owner.strip_prefix(OWNER_PREFIX)?.parse().ok()
    }
}
