//! Which changes of the settings a running node cannot apply.

use super::{
    ClockConfig, ClusterConfig, HttpConfig, LogConfig, NodeConfig, RespConfig, ServerConfig,
    StorageConfig, TableConfig, UdpConfig, WaitersConfig,
};

impl NodeConfig {
    /// Returns the keys whose value in `new` takes effect only after a restart of a node that has
    /// started with these settings.
    pub fn changes_that_need_a_restart(&self, new: &Self) -> Vec<&'static str> {
        let mut keys = Vec::new();

        /// Compares the fields of one table. A new field does not compile until it is listed.
        macro_rules! compare {
            ($table:ident $(in $name:ident)?: $($field:ident),+ $(; except $($other:ident),+)?) => {{
                let $table { $($field,)+ $($($other: _,)+)? } = &(*self)$(.$name)?;
                let table = &(*new)$(.$name)?;
                macro_rules! key {
                    ($key:ident) => { concat!($(stringify!($name), ".",)? stringify!($key)) };
                }
                $(if *$field != table.$field { keys.push(key!($field)); })+
            }};
        }

        // `create` matters only at the first start.
        compare!(NodeConfig: data_dir, listen, policies, follow_policies, certs, insecure, workers,
            after_power_loss;
            except create, cluster, table, storage, clock, server, waiters, log, http, resp, udp);
        compare!(ClusterConfig in cluster: id, join, advertise, weight, replicas, zone, repair_after,
            leave_on_terminate, hand_off_bytes_per_second);
        compare!(TableConfig in table: max_keys; except max_memory_bytes);
        compare!(StorageConfig in storage: sync_interval, checkpoint_interval, checkpoint_bytes,
            min_free_space);
        compare!(ClockConfig in clock: max_error);
        compare!(ServerConfig in server: max_connections, max_in_flight, drain_timeout);
        compare!(WaitersConfig in waiters: max_per_key, max_per_caller, max_per_node);
        compare!(LogConfig in log: format, level, otlp);
        // A reload applies the tokens.
        compare!(HttpConfig in http: listen, probe_listen, headers, timeout, max_connection_age,
            tls_cert, tls_key, tls_client_ca;
            except token, token_file, token_name, tokens, allow_anonymous);
        compare!(RespConfig in resp: listen, tls);
        compare!(UdpConfig in udp: disable_gso, max_mtu);
        // This field is not named like its key.
        if self.table.max_memory_bytes != new.table.max_memory_bytes {
            keys.push("table.max_memory");
        }
        keys
    }
}
