//! Conversions into store objects, for the messages that the store holds without a separate model type.

use crate::object::Object;

macro_rules! into_object {
    ($($name:ident)*) => {$(
        impl From<crate::$name> for Object {
            fn from(message: crate::$name) -> Self {
                Self::$name(message.into())
            }
        }

        impl From<crate::$name> for crate::Object {
            fn from(message: crate::$name) -> Self {
                Object::from(message).into()
            }
        }
    )*};
}

into_object! { VolumeCopy VolumeOperation RouteCertificate RouteAuthority }

impl From<Object> for crate::Object {
    fn from(store_object: Object) -> Self {
        Self { object: Some(store_object), ..Self::default() }
    }
}

impl From<crate::Record> for crate::Object {
    fn from(store_record: crate::Record) -> Self {
        Self { record: Some(Box::new(store_record)), ..Self::default() }
    }
}
