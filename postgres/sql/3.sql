-- Version 3 of the schema. Nodes that know only version 1 or 2 keep working. Apply this file in one transaction.
-- Nothing here reads or rewrites a table, so the locks are brief whatever the tables' sizes.

do $$
declare
    patience text := current_setting('lock_timeout');
    tables constant regclass[] := array['handover.meta', 'handover.sessions', 'handover.tasks', 'handover.notices'];
    -- A statement that waits behind an attempt for longer could be aborted as part of a deadlock.
    longest interval := current_setting('deadlock_timeout')::interval * 0.7;
    deadline timestamptz;
    one regclass;
begin
    perform set_config(name, '0', true) from pg_settings where name = 'transaction_timeout';
    perform pg_advisory_xact_lock(1751215716, 1);
    if (select version from handover.meta) <> 2 then
        raise exception 'handover: the schema is not at version 2' using errcode = 'duplicate_object';
    elsif not pg_has_role((select relowner from pg_class where oid = 'handover.tasks'::regclass), 'usage') then
        raise exception 'handover: the role % does not own the schema''s tables, and cannot migrate them: apply the output of `handover-schema --version 3` as their owner',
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
    raise exception 'handover: the migration to version 3 cannot lock handover.tasks, which the server processes % use: end their transactions, and try again',
        (select array_agg(distinct pid) from pg_locks where granted and pid <> pg_backend_pid() and relation = any (tables)
            and database = (select oid from pg_database where datname = current_database()))
        using errcode = 'lock_not_available';
end $$;

---------------------------------------------------------------------------------------------------
-- Tables

-- The sessions on which callers wait for the end of the run or of its follow-up.
alter table handover.tasks add column waiters text[];

alter table handover.tasks
    -- The last command: 'pause', 'cancel', or a 'resume' that no claim has followed yet.
    add command text,
    -- The version of the last command, in Unix microseconds. A command with a lower version changes nothing.
    add command_version bigint;
-- With true, the notice tells the keeper to read the run's command. With false, the run was cancelled.
alter table handover.notices add is_command boolean not null default false;
-- With these defaults a node restores the row after a tool has emptied the table.
alter table handover.meta alter version set default 3, alter oldest set default 1;

-- The run was cancelled beside a fenced transaction, which may still be open.
alter table handover.tasks add has_open_fence boolean not null default false;

-- A row for each open fenced transaction, whose trigger deletes it at the commit, and a row for each
-- revoked token. Neither must outlast a crash, and logical replication ignores an unlogged table.
create unlogged table handover.fences (
    name text collate "C" not null,
    run uuid not null,
    -- The transaction that has cancelled the run.
    revoked_by bigint
) with (vacuum_truncate = false);
create unique index fences_revoked on handover.fences (name, run) where revoked_by is not null;

-- The result of handover.find_task. `at` is the row's ctid.
create type handover.found_task as (
    at tid, run uuid, kind text, stage text, owner text, has_ended boolean, is_cancelling boolean, has_open_fence boolean
);

-- The count of crashes, and the quarantine.
alter table handover.tasks
    -- The revision of the last claim's node, or null if the node did not name it.
    add column revision text,
    -- The revisions under which the run was quarantined since its last checkpoint. '' is an unknown revision.
    add column crashed_revisions text[],
    -- A command has paused the run too, so the end of its quarantine does not end its pause.
    add column stays_paused boolean not null default false,
    -- The holder has reported that the task only waits, so a crash does not count in `deaths`.
    add column is_waiting boolean not null default false;
alter table handover.sessions
    -- The kinds of the session's last heartbeat, and those for which it had capacity.
    add kinds text[],
    add free_kinds text[];
-- An operator has dismissed the run's last failure. This counts only in the stage 'failed'.
alter table handover.tasks add dismissed boolean not null default false;

---------------------------------------------------------------------------------------------------
-- New and changed functions, copied from the folder `functions`

---------------------------------------------------------------------------------------------------
-- Triggers

create constraint trigger check_fence after insert on handover.fences initially deferred
    for each row when (new.revoked_by is null) execute function handover.check_fence();
alter table handover.fences enable always trigger check_fence;

---------------------------------------------------------------------------------------------------
-- Rights. A role that could make a call with version 1 or 2 can still make it.

-- Such a row has no effect but the check at its own transaction's commit.
grant insert (name, run) on handover.fences to public;

-- Tables and columns, by what the role may do with handover.tasks.
do $$
declare
    tasks constant regclass := 'handover.tasks';
    last_of_version_1 constant integer := (select attnum from pg_attribute where attrelid = tasks and attname = 'delete_after');
    added text;
    bookkeeping text;
    right_ record;
begin
    select string_agg(quote_ident(attname), ', ') filter (where attnum > last_of_version_1),
        string_agg(quote_ident(attname), ', ') filter (where attname not in ('args', 'args_json', 'state', 'output', 'error'))
    into added, bookkeeping from pg_attribute where attrelid = tasks and (attnum > 0 or attname = 'ctid') and not attisdropped;
    for right_ in
        with held (grantee, privilege, column_) as (
            select grantee, privilege_type, null from pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner))) where oid = tasks
            union
            select grantee, privilege_type, attname from pg_attribute, aclexplode(attacl) where attrelid = tasks and not attisdropped
        ), abilities (grantee, ability) as (
            select grantee, privilege from held where column_ is null or (column_ = 'stage' and privilege <> 'SELECT')
            union
            select grantee, 'columns ' || privilege from held where column_ = 'stage' and privilege <> 'SELECT'
            union
            select grantee, 'columns SELECT' from held
            group by grantee having bool_or(privilege = 'SELECT' and column_ is not null) and bool_or(privilege in ('INSERT', 'UPDATE'))
        )
        select case when grantee = 0 then 'public' else grantee::regrole::text end as role, needs
        from abilities join (values
            -- Backups.
            ('SELECT', 'select on handover.fences'),
            -- Starts and signals. The two updates never change a task or a signal: see serializable.sql.
            ('INSERT', 'insert on handover.freed'),
            ('INSERT', 'select (session, polled_1_at) on handover.sessions'),
            ('INSERT', 'update (has_open_fence) on handover.tasks'),
            ('INSERT', 'update (size) on handover.signals'),
            -- Cancellations.
            ('UPDATE', 'insert on handover.freed, handover.notices, handover.chores, handover.fences'),
            ('UPDATE', 'select, update, delete on handover.follow_ups'),
            ('UPDATE', 'select (session) on handover.sessions'),
            -- Starts that replace an ended run, and polls.
            ('DELETE', 'insert on handover.chores, handover.signalled'),
            ('DELETE', 'select, insert, update, delete on handover.follow_ups'),
            ('DELETE', 'select, delete on handover.signals, handover.fences'),
            -- Roles with rights to single columns.
            ('columns SELECT', format('select (%s) on handover.tasks', bookkeeping)),
            ('columns INSERT', format('insert (number, delete_after, %s) on handover.tasks', added)),
            ('columns UPDATE', format('update (%s) on handover.tasks', added))
        ) needed (ability, needs) using (ability)
    loop
        execute format('grant %s to %s', right_.needs, right_.role);
    end loop;
end $$;

-- Functions, for databases in which PUBLIC may not execute them. Whoever may execute one function or
-- write to handover.tasks gets the internal functions of versions 2 and 3, which the older functions
-- and the indexes now call. They confer nothing beyond the role's rights to the tables. Only a role
-- that could run a node also gets the functions that version 2 added for users.
do $$
declare
    tasks constant regclass := 'handover.tasks';
    right_ record;
begin
    for right_ in
        with functions as (
            select oid, proname, prorettype, coalesce(proacl, acldefault('f', proowner)) as acl from pg_proc
            where pronamespace = (select relnamespace from pg_class where oid = tasks)
        ), held (grantee, runs_nodes) as (
            select grantee, proname in ('poll_1', 'poll_2') from functions, aclexplode(acl)
            union all
            select grantee, false from pg_class, aclexplode(relacl) where oid = tasks and privilege_type in ('INSERT', 'UPDATE')
        )
        select case when grantee = 0 then 'public' else grantee::regrole::text end as role, string_agg(f.oid::regprocedure::text, ', ') as functions
        from (select grantee, bool_or(runs_nodes) as runs_nodes from held group by grantee) roles, functions f
        where not exists (select from aclexplode(f.acl) has where has.grantee in (0, roles.grantee))
            and prorettype <> 'trigger'::regtype
            and proname not in ('start', 'cancel', 'fence', 'restored', 'make_1', 'end_1', 'write_1', 'write_one_1', 'take_1', 'poll_1')
            and (runs_nodes or proname not in ('follow_up', 'signal', 'set_trace', 'ignore_timeline', 'rename_cluster'))
        group by grantee
    loop
        execute format('grant execute on function %s to %s', right_.functions, right_.role);
    end loop;
end $$;

---------------------------------------------------------------------------------------------------
-- The version

insert into handover.meta default values on conflict (only_row) do update set version = 3;
