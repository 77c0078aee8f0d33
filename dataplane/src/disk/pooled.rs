//! Boxes that return to a list of their thread, so that large values travel as one pointer and need no allocation.
//!
//! A frame passes a dozen queues and calls between a socket and a state machine. By value, each of them copies it.
//! The list holds no state, so the simulator's runs do not depend on it.

use std::cell::RefCell;
use std::fmt;
use std::mem::{ManuallyDrop, MaybeUninit};
use std::ops::{Deref, DerefMut};
use std::thread::LocalKey;

/// Empty boxes of one type that a thread keeps. Further ones are freed.
const SPARE_MAX: usize = 1024;

pub type Spare<T> = RefCell<Vec<Box<MaybeUninit<T>>>>;

/// A type with a list of empty boxes. `poolable!` implements it.
pub trait Poolable: Sized + 'static {
    fn spare() -> &'static LocalKey<Spare<Self>>;
}

macro_rules! poolable {
    ($type:ty) => {
        impl $crate::disk::pooled::Poolable for $type {
            fn spare() -> &'static std::thread::LocalKey<$crate::disk::pooled::Spare<Self>> {
                thread_local!(static SPARE: $crate::disk::pooled::Spare<$type> = const { std::cell::RefCell::new(Vec::new()) });
                &SPARE
            }
        }
    };
}
pub(crate) use poolable;

pub struct Pooled<T: Poolable>(ManuallyDrop<Box<T>>);

impl<T: Poolable> Pooled<T> {
    #[inline]
    pub fn into_inner(self) -> T {
        let mut this = ManuallyDrop::new(self);
        // SAFETY: `this` is never used or dropped again. The value is read once, and its box then counts as empty.
        unsafe {
            let empty = this.take_box();
            let value = empty.assume_init_read();
            keep(empty);
            value
        }
    }

    /// # Safety
    /// `self` must not be used again. The caller must read or drop the value.
    unsafe fn take_box(&mut self) -> Box<MaybeUninit<T>> {
        // SAFETY: the caller promises the former, and `MaybeUninit<T>` has the layout of `T`.
        unsafe { Box::from_raw(Box::into_raw(ManuallyDrop::take(&mut self.0)).cast()) }
    }
}

fn keep<T: Poolable>(empty: Box<MaybeUninit<T>>) {
    // A thread that ends has no list any more.
    let _ = T::spare().try_with(|spare| {
        let mut spare = spare.borrow_mut();
        if spare.len() < SPARE_MAX {
            spare.push(empty);
        }
    });
}

impl<T: Poolable> Drop for Pooled<T> {
    fn drop(&mut self) {
        // SAFETY: this is the last use, and the box has a value until here.
        unsafe {
            let mut empty = self.take_box();
            empty.assume_init_drop();
            keep(empty);
        }
    }
}

impl<T: Poolable> From<T> for Pooled<T> {
    #[inline]
    fn from(value: T) -> Self {
        let spare = T::spare().try_with(|spare| spare.borrow_mut().pop()).ok().flatten();
        Self(ManuallyDrop::new(Box::write(spare.unwrap_or_else(Box::new_uninit), value)))
    }
}

impl<T: Poolable> Deref for Pooled<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Poolable> DerefMut for Pooled<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Poolable + Clone> Clone for Pooled<T> {
    fn clone(&self) -> Self {
        T::clone(self).into()
    }
}

impl<T: Poolable + fmt::Debug> fmt::Debug for Pooled<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[derive(Clone)]
    struct Counted(Rc<()>);
    poolable!(Counted);

    #[test]
    fn a_value_is_dropped_once_and_its_box_is_used_again() {
        let count = Rc::new(());
        let first = Pooled::from(Counted(Rc::clone(&count)));
        let (address, second) = (std::ptr::from_ref::<Counted>(&first), first.clone());
        let taken = first.into_inner();
        assert_eq!(Rc::strong_count(&taken.0), 3);
        let third = Pooled::from(taken);
        assert!(std::ptr::eq(address, &*third));
        drop((second, third));
        assert_eq!(Rc::strong_count(&count), 1);
    }
}
