//! Conversions into store objects, for the messages that the store holds without a separate model type.

use crate::object::Object;

macro_rules! into_object {
    ($($name:ident)*) => {$(
        impl From<crate::$name> for Object {
            fn from(message: crate::$name) -> Self {
                Self::$name(message.into())
            }
        }
    )*};
}

into_object! { VolumeCopy VolumeOperation RouteCertificate RouteAuthority }
