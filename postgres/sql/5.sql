-- Version 5 of the schema. Nodes that know version 4 keep working. Apply this file in one transaction.
-- Nothing here reads or locks handover.tasks.

do $$
declare
    patience text := current_setting('lock_timeout');
    -- A statement that waits behind an attempt for longer could be aborted as part of a deadlock.
    longest_ms integer := greatest(1, date_part('epoch', current_setting('deadlock_timeout')::interval) * 700);
begin
    perform set_config(name, '0', true) from pg_settings where name = 'transaction_timeout';
    perform pg_advisory_xact_lock(1751215716, 1);
    if (select version from handover.meta) <> 4 then
        raise exception 'handover: the schema is not at version 4' using errcode = 'duplicate_object';
    elsif not pg_has_role((select relowner from pg_class where oid = 'handover.tasks'::regclass), 'usage') then
        raise exception 'handover: the role % does not own the schema''s tables, and cannot migrate them: apply the output of `handover-schema --version 5` as their owner',
            current_user using errcode = 'object_not_in_prerequisite_state';
    end if;
    -- Every poll queues behind a request for this lock, so each attempt is short.
    for attempt in 1 .. 14 loop
        begin
            perform set_config('lock_timeout', least(attempt * 50, longest_ms)::text, true);
            lock table handover.meta in access exclusive mode;
            perform set_config('lock_timeout', patience, true);
            return;
        exception when lock_not_available or deadlock_detected then
            perform pg_sleep(1);
        end;
    end loop;
    raise exception 'handover: the migration to version 5 cannot lock handover.meta, which the server processes % use: end their transactions, and try again',
        (select array_agg(distinct pid) from pg_locks where granted and pid <> pg_backend_pid() and relation = 'handover.meta'::regclass
            and database = (select oid from pg_database where datname = current_database()))
        using errcode = 'lock_not_available';
end $$;

---------------------------------------------------------------------------------------------------
-- Functions

-- BEGIN GENERATED FUNCTIONS
-- END GENERATED FUNCTIONS

---------------------------------------------------------------------------------------------------
-- The version

alter table handover.meta alter version set default 5, alter oldest set default 4;
insert into handover.meta default values on conflict (only_row) do update set version = 5, oldest = 4;
