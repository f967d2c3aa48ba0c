//! The macros of the generated code.

/// Imports paths into a scope of their own.
macro_rules! paths {
    ($($tree:tt)*) => {
        const _: () = {
            use $($tree)*;
        };
    };
}

/// A function in which `It` is the item at `$path`.
macro_rules! check {
    ($path:path, $($function:tt)*) => {
        const _: () = {
            use $path as It;
            use super::macros::any_value as x;
            fn check $($function)*
        };
    };
}

/// An expression of any type.
pub(super) fn any_value<T>() -> T {
    unreachable!("this code is never run")
}
