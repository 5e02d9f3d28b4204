-- Version 4 of the schema. Nodes that know only an earlier version keep working. Apply this file in one transaction.
-- Nothing here reads or rewrites a table, so the locks are brief whatever the tables' sizes.

do $$
declare
    patience text := current_setting('lock_timeout');
    tables constant regclass[] := array['handover.meta', 'handover.sessions', 'handover.tasks'];
    -- A statement that waits behind an attempt for longer could be aborted as part of a deadlock.
    longest interval := current_setting('deadlock_timeout')::interval * 0.7;
    deadline timestamptz;
    one regclass;
begin
    perform set_config(name, '0', true) from pg_settings where name = 'transaction_timeout';
    perform pg_advisory_xact_lock(1751215716, 1);
    if (select version from handover.meta) <> 3 then
        raise exception 'handover: the schema is not at version 3' using errcode = 'duplicate_object';
    elsif not pg_has_role((select relowner from pg_class where oid = 'handover.tasks'::regclass), 'usage') then
        raise exception 'handover: the role % does not own the schema''s tables, and cannot migrate them: apply the output of `handover-schema --version 4` as their owner',
            current_user using errcode = 'object_not_in_prerequisite_state';
    end if;
    begin
        -- Autovacuum yields only to a request that has waited for deadlock_timeout. This lock delays no
        -- reads or writes, so it can wait that long, and also for a vacuum that does not yield.
        perform set_config('lock_timeout', '5min', true);
        execute format('lock table %s in share update exclusive mode', array_to_string(tables, ', '));
        -- Every other statement queues behind a request for these locks, so each attempt is short.
        -- Polls lock the tables in the same order.
        for attempt in 1 .. 14 loop
            begin
                deadline := clock_timestamp() + least(attempt * interval '50 ms', longest);
                foreach one in array tables loop
                    perform set_config('lock_timeout', greatest(1, date_part('epoch', deadline - clock_timestamp()) * 1000)::integer::text, true);
                    execute format('lock table %s in access exclusive mode', one);
                end loop;
                perform set_config('lock_timeout', patience, true);
                return;
            exception when lock_not_available or deadlock_detected then
                perform pg_sleep(1);
            end;
        end loop;
    exception when lock_not_available then
        -- Reported below.
    end;
    raise exception 'handover: the migration to version 4 cannot lock handover.tasks, which the server processes % use: end their transactions, and try again',
        (select array_agg(distinct pid) from pg_locks where granted and pid <> pg_backend_pid() and relation = any (tables)
            and database = (select oid from pg_database where datname = current_database()))
        using errcode = 'lock_not_available';
end $$;

---------------------------------------------------------------------------------------------------
-- Tables

alter table handover.meta alter version set default 4;

---------------------------------------------------------------------------------------------------
-- Functions

-- BEGIN GENERATED FUNCTIONS
-- END GENERATED FUNCTIONS

---------------------------------------------------------------------------------------------------
-- The version

insert into handover.meta default values on conflict (only_row) do update set version = 4;
