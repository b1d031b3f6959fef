//! Spares the compiler from proving again and again that a large type is `Send` and `Sync`.

/// States that a struct is `Send` and `Sync`, and checks that once for each of its fields.
///
/// For each future in a gRPC handler, the compiler proves this anew, through all types that the struct
/// can reach. For a node's handles, those are thousands, which doubles the time to compile the service.
///
/// ```
/// struct Handle { inner: std::sync::Arc<u8> }
/// tombolo_tasks::thread_safe!(Handle { inner });
/// ```
///
/// ```compile_fail
/// struct Handle { inner: std::rc::Rc<u8> }
/// tombolo_tasks::thread_safe!(Handle { inner });
/// ```
///
/// ```compile_fail
/// struct Handle { inner: u8, unlisted: std::rc::Rc<u8> }
/// tombolo_tasks::thread_safe!(Handle { inner });
/// ```
#[macro_export]
macro_rules! thread_safe {
    ($name:ident { $($field:ident),+ $(,)? }) => {
        #[allow(unsafe_code, reason = "it states what the compiler would derive")]
        const _: fn(&$name) = {
            // SAFETY: the closure compiles only if all fields are listed, and are `Send` and `Sync`.
            unsafe impl Send for $name {}
            unsafe impl Sync for $name {}
            fn check<T: Send + Sync>(_: &T) {}
            |$name { $($field),+ }| { $(check($field);)+ }
        };
    };
}
