//! Locks that ignore poisoning.
//!
//! The data behind these locks is consistent between any two statements, so a panic in one thread need not fail all
//! others.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Locks a mutex, even if a thread has panicked while it held the lock.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    ignore_poison(mutex.lock())
}

/// Locks an `RwLock` for reading, even if a thread has panicked while it held the lock.
pub fn read_lock<T>(shared: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    ignore_poison(shared.read())
}

/// Locks an `RwLock` for writing, even if a thread has panicked while it held the lock.
pub fn write_lock<T>(shared: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    ignore_poison(shared.write())
}

/// Unwraps the result of any other call on a lock, such as `Condvar::wait`, even if a panic has poisoned the lock.
pub fn ignore_poison<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}
