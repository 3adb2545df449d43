//! State that the child of a fork(2) must not touch, because it belongs to the parent's session, or
//! because a thread that does not exist in the child may have locked it.

use dfs_runtime::net::fork::Process;
use once_cell::race::OnceBox;

/// A value that only the process which created it can use or drop. Children leak it.
pub(super) struct Uninherited<T> {
    owner: Process,
    value: Option<T>,
}

impl<T> Uninherited<T> {
    pub(super) fn new(value: T) -> Self {
        Uninherited { owner: Process::current(), value: Some(value) }
    }

    pub(super) fn get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.owner == Process::current())
    }
}

impl<T> Drop for Uninherited<T> {
    fn drop(&mut self) {
        if self.get().is_none() {
            std::mem::forget(self.value.take());
        }
    }
}

/// A value that starts from its default again in each child.
pub(super) struct PerProcess<T> {
    own: Uninherited<T>,
    descendant: OnceBox<PerProcess<T>>,
}

impl<T: Default> Default for PerProcess<T> {
    fn default() -> Self {
        PerProcess { own: Uninherited::new(T::default()), descendant: OnceBox::new() }
    }
}

impl<T: Default> PerProcess<T> {
    pub(super) fn get(&self) -> &T {
        self.own.get().unwrap_or_else(|| self.descendant.get_or_init(Box::default).get())
    }

    pub(super) fn is_inherited(&self) -> bool {
        self.own.get().is_none()
    }
}
