//! Conversions from the model to the objects in the Raft log.

use skep_cluster_api::{self as api, Object, object};

use crate::objects::{Attachment, Blob, Cluster, Network, Node, Service, Task};

macro_rules! into_object {
    ($($name:ident by $convert:path;)*) => {$(
        impl From<$name> for Object {
            fn from(model: $name) -> Self {
                object::Object::$name($convert(model).into()).into()
            }
        }
    )*};
}

into_object! {
    Cluster by api::Cluster::from;
    Node by Node::into_message;
    Service by Service::into_message;
    Task by Task::into_message;
    Network by Network::into_message;
    Attachment by Attachment::into_message;
    Blob by Blob::into_message;
}
