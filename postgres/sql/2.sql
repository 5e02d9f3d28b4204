-- Version 2 of the schema: sleeping tasks, families, commands, follow-ups, signals, large arguments,
-- pauses, rates, samples, trace context, and checks of the server's generation and of the cluster's name.
-- `handover::store::Ledger` says what each request means. Nodes that know only version 1 keep
-- working. Apply this file in one transaction.
--
-- A node's statement never waits for a row that a user's transaction has locked. It skips the row,
-- and either answers 'busy' or leaves a chore for a later poll.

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
    if (select version from handover.meta) <> 1 then
        raise exception 'handover: the schema is not at version 1' using errcode = 'duplicate_object';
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
    raise exception 'handover: the migration to version 2 cannot lock handover.tasks, which the server processes % use: end their transactions, and try again',
        (select array_agg(distinct pid) from pg_locks where granted and pid <> pg_backend_pid() and relation = any (tables)
            and database = (select oid from pg_database where datname = current_database()))
        using errcode = 'lock_not_available';
end $$;

---------------------------------------------------------------------------------------------------
-- Expressions of indexes and defaults

create function handover.unix_ms(at timestamptz) returns bigint language sql stable as $$
    select floor(date_part('epoch', at) * 1000)::bigint
$$;

-- A time in Unix milliseconds, or else the milliseconds in the run's id.
create function handover.time_ms(known bigint, run uuid) returns bigint language sql immutable as $$
    select coalesce(known, ('x' || encode(substr(uuid_send(run), 1, 6), 'hex'))::bit(48)::bigint)
$$;

-- The stage, 'paused' or 'quarantined', or null for a run that is not listed because a node keeps it.
create function handover.listed_stage(stage text, paused boolean, quarantine text, keeper text) returns text language sql immutable as $$
    select case
        when stage <> 'started' then stage
        when quarantine is not null then 'quarantined'
        when paused then 'paused'
        when keeper is null then 'started'
    end
$$;

-- Whether a name has the mark of an attached child. Most names are spared the regular expression.
create function handover.is_attached(name text) returns boolean language sql immutable as $$
    select case when name like '%~%' then name ~ '~[0-9a-f]{8}/' else false end
$$;

---------------------------------------------------------------------------------------------------
-- Tables

-- No column needs a rewrite of the table. Two columns of version 1 mean more now:
-- `lease` is null after a sleep or a retry, because gossip then counts leases from zero again, and
-- `number` is 2^48 lower for each ancestor, so that children start before new parents.
alter table handover.tasks
    -- The end of a sleep. A sleeping task has the stage 'started' and no keeper.
    add wake_at timestamptz,
    -- Whether a message ends the sleep.
    add listens boolean not null default false,
    -- The names of the signals that end the sleep.
    add awaits text[],
    -- The reason for the pause of a poison task.
    add quarantine text,
    -- The task was retried, and has not been claimed since.
    add retried boolean not null default false,
    -- The retention of a cancellation that waits for the holder's step.
    add cancelling interval,
    -- The arguments exceed 4 KiB, so poll_1 must not assign the task.
    add is_large boolean not null default false,
    -- The epoch of the last claim whose offer was accepted.
    add offer_epoch bigint,
    -- The Unix milliseconds of the creation or the last retry, and of the end. Null from version 1.
    add queued_ms bigint,
    add ended_ms bigint,
    -- The run that this row has replaced. Its owner is kept only by a follow-up.
    add previous_run uuid,
    add previous_stage text,
    add previous_owner text collate "C";
alter table handover.tasks alter queued_ms set default handover.unix_ms(clock_timestamp());

drop index handover.tasks_kept;
create index tasks_kept on handover.tasks (keeper, kind) where stage = 'started' and wake_at is null;
create index tasks_asleep on handover.tasks (kind, wake_at) where wake_at is not null;
create index tasks_troubled on handover.tasks (name) where paused or error is not null;
drop index handover.tasks_blocked;
create index tasks_lined_up on handover.tasks (limit_key, kind, limit_max, priority desc, number)
    where stage in ('blocked', 'ready') and limit_key is not null;

-- For listings, counts and bulk commands: see handover.task_groups. A running task has no entry.
-- The last columns filter without a read of the table. With text_pattern_ops, a search can ask for
-- an order that no other index has.
create index tasks_by_name on handover.tasks (
    handover.listed_stage(stage, paused, quarantine, keeper), kind, handover.is_attached(name),
    name text_pattern_ops, handover.time_ms(ended_ms, run), limit_key
) where handover.listed_stage(stage, paused, quarantine, keeper) is not null;
create index tasks_by_time on handover.tasks (
    handover.listed_stage(stage, paused, quarantine, keeper), kind, handover.is_attached(name),
    handover.time_ms(ended_ms, run), name text_pattern_ops, limit_key
) where handover.listed_stage(stage, paused, quarantine, keeper) is not null;
create index tasks_by_key on handover.tasks (
    handover.listed_stage(stage, paused, quarantine, keeper), kind, handover.is_attached(name), limit_key text_pattern_ops
) where limit_key is not null and handover.listed_stage(stage, paused, quarantine, keeper) is not null;

alter table handover.sessions
    -- The time of the session's last heartbeat, and of the last one through poll_1.
    add beat_at timestamptz,
    add polled_1_at timestamptz,
    -- The address at which other nodes reach the session, if the session has announced it.
    add address text;
update handover.sessions set beat_at = now(), polled_1_at = now();

alter table handover.meta
    -- The name of the only cluster that may use this schema.
    add cluster text,
    -- Random, because a counter would repeat itself after a failover that loses changes.
    add controls_version bigint not null default 0,
    -- The generation in which epochs were last given, and the server on which that was checked.
    add generation bigint not null default 0,
    add server text not null default '',
    add system_identifier bigint,
    add ignores_timeline boolean not null default false;

-- The run that is enqueued when the name's run has ended. A table of its own, so that a user's
-- transaction delays no checkpoint.
create table handover.follow_ups (
    name text collate "C" primary key,
    run uuid not null,
    kind text collate "C" not null,
    args bytea,
    args_json jsonb,
    nodes bytea,
    priority integer,
    not_before timestamptz,
    limit_key text collate "C",
    limit_max integer
);

-- Work for the next poll: cancel the descendants of a run, or look whether a follow-up is due.
create table handover.chores (
    id bigint generated always as identity primary key,
    what text not null check (what in ('cancel', 'follow_up')),
    name text collate "C" not null,
    run uuid,
    retention interval
);

-- Cancellations that the run's keeper has not fetched yet.
create table handover.notices (
    keeper text collate "C" not null,
    name text collate "C" not null,
    run uuid not null,
    made_at timestamptz not null default clock_timestamp()
);
create index notices_keeper on handover.notices (keeper);
create index notices_made on handover.notices (made_at);
-- A table without a primary key refuses deletes while logical replication publishes it.
alter table handover.notices replica identity full;

-- The inboxes. A consumed signal keeps its row without the value, so that its key is remembered.
create table handover.signals (
    name text collate "C",
    run uuid,
    -- A hash of the signal's name and key, or a random number.
    id bigint,
    -- The order of arrival, or of consumption.
    number bigint generated always as identity,
    signal text not null,
    value bytea,
    value_json jsonb,
    size integer not null,
    trace text,
    is_consumed boolean not null default false,
    primary key (name, run, id)
);

-- Tasks with a signal that no poll has dealt with. A sender writes here instead of locking the task.
create table handover.signalled (
    id bigint generated always as identity primary key,
    name text collate "C" not null,
    run uuid not null,
    made_at timestamptz not null default clock_timestamp()
);

-- The last counts of each listed stage that has many runs, shared by all nodes.
create table handover.counted (
    stage text primary key,
    expires_at timestamptz not null,
    counts jsonb not null
);

-- The cluster's pauses and rates. The topics are 'paused_kind', 'paused_key' and 'rate'.
create table handover.controls (
    topic text collate "C",
    name text collate "C",
    -- The reason for a pause, or the text of a rate.
    value text not null,
    interval_us bigint,
    since_ms bigint not null,
    primary key (topic, name)
);

-- The last start of each key that has a rate. Only polls write here, under handover.lock_limits.
-- Turns are in Unix microseconds.
create table handover.start_turns (
    key text collate "C" primary key,
    last_us bigint not null,
    -- When a poll must look at the key's blocked runs again.
    unblock_us bigint
);
create index start_turns_due on handover.start_turns (unblock_us) where unblock_us is not null;

-- The last turn that was reserved for the calls with each key.
create table handover.call_turns (
    key text collate "C" primary key,
    last_us bigint not null,
    -- A whole minute, so that most reservations change no indexed column.
    delete_after timestamptz not null
) with (fillfactor = 50);
create index call_turns_expired on handover.call_turns (delete_after);

-- The events of each kind in each minute since 1970. Floats are exact up to 2^53, and their sums
-- cannot overflow.
create table handover.samples (
    minute bigint,
    kind text collate "C",
    started float8 not null,
    wait_sum_ms float8 not null,
    wait_max_ms float8 not null,
    finished float8 not null,
    failed float8 not null,
    failed_attempts float8 not null,
    backlog float8 not null,
    primary key (minute, kind)
) with (fillfactor = 80);

-- Twice the time of the last notification in Unix milliseconds, plus 1 if a later one was skipped.
-- Unlike a row, a sequence needs no lock and leaves no dead versions.
create sequence handover.notified;
-- handover.notify_at_commit reads it in a user's transaction.
grant select on sequence handover.notified to public;

-- Version 1 needed no right to this sequence.
grant usage on sequence handover.tasks_number_seq to public;

-- A role that may use version 1 must not fail when a replaced function uses a new table.
do $$
declare
    right_ record;
begin
    for right_ in
        select objects, privilege_type,
            case when grantee = 0 then 'public' else grantee::regrole::text end as role
        from (values
            ('handover.tasks'::regclass, 'r'::"char", 'handover.follow_ups, handover.chores, handover.notices, handover.counted, handover.signals, handover.signalled'),
            ('handover.tasks'::regclass, 'r', 'handover.controls, handover.start_turns, handover.call_turns, handover.samples'),
            ('handover.epochs'::regclass, 's', 'sequence handover.notified')
        ) model (id, class, objects), pg_class c, aclexplode(coalesce(relacl, acldefault(class, relowner)))
        where c.oid = id
    loop
        execute format('grant %s on %s to %s', right_.privilege_type, right_.objects, right_.role);
    end loop;
end $$;

---------------------------------------------------------------------------------------------------
-- Generations. An epoch is (generation << 40) + a counter, and must never go down.

-- The server's timeline, or null if a failover may leave it unchanged or it cannot be read.
create function handover.timeline(is_ignored boolean) returns bigint language plpgsql stable as $$
begin
    if pg_is_in_recovery() then
        raise exception 'handover: this server is a standby' using errcode = 'read_only_sql_transaction';
    elsif is_ignored or current_setting('neon.timeline_id', true) <> '' then
        return null;
    end if;
    begin
        return ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint;
    exception when others then
        -- Managed services do not document the code with which they refuse.
        return null;
    end;
end $$;

-- Changes whenever the server restarts or is replaced, and when the table is restored.
create function handover.server() returns text language sql stable as $$
    select (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint || '/' || pg_relation_filenode('handover.tasks')
$$;

-- Differs after a move by dump, but not on a standby. Null if the server hides it.
create function handover.system_identifier() returns bigint language plpgsql as $$
begin
    return (select system_identifier from pg_control_system());
exception when others then
    return null;
end $$;

create or replace function handover.generation() returns bigint language plpgsql stable as $$
declare
    m handover.meta;
begin
    select * into m from handover.meta;
    return greatest(m.generation, coalesce(handover.timeline(m.ignores_timeline), 1) + m.generation_offset);
end $$;

-- The generation in which to give epochs. `seen` is the highest epoch that the calling node has
-- seen. A new generation begins if the database may have lost writes. An old primary is refused.
create function handover.checked_generation(seen bigint) returns bigint language plpgsql set lock_timeout = '2s' set jit = off as $$
declare
    m handover.meta;
    timeline bigint;
    given bigint;
    newest bigint;
    known bigint;
begin
    select * into m from handover.meta;
    for is_locked in 0 .. 1 loop
        timeline := handover.timeline(m.ignores_timeline);
        given := coalesce(timeline, 1) + m.generation_offset;
        if m.generation = given and m.server = handover.server()
            and seen <= (given << 40) + coalesce(pg_sequence_last_value('handover.epochs'), 0) then
            return given;
        end if;
        select * into m from handover.meta for update;
    end loop;
    select coalesce(max(epoch), 0) into newest from handover.tasks;
    known := greatest(given, m.generation, newest >> 40);
    if known < seen >> 40 then
        raise exception 'handover: this server is at generation %, but the node has seen generation %: stop this old primary, or if you have restored it from a backup, run: select handover.restored()',
            known, seen >> 40 using errcode = 'HO002';
    end if;
    if given < known or (timeline is null and m.server <> handover.server())
        -- The source of a move may come back, and must then be recognisable as outdated.
        or m.system_identifier <> handover.system_identifier()
        -- Logical replication copies no sequence, and the rows with the newest epochs may have expired.
        or (given = m.generation and m.server <> handover.server() and pg_sequence_last_value('handover.epochs') is null)
        or greatest(newest, seen) > (given << 40) + coalesce(pg_sequence_last_value('handover.epochs'), 0) then
        given := known + 1;
    end if;
    update handover.meta set generation = given, generation_offset = given - coalesce(timeline, 1), server = handover.server(),
        system_identifier = handover.system_identifier();
    -- The node refuses every lower generation from now on, so a crash must not take this one back.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'local', true);
    end if;
    return given;
end $$;

-- A new epoch for a row. Returns null if the row is ahead, because it was copied in from another
-- database. The next call then checks the generation again.
create function handover.next_epoch(generation bigint, earlier bigint) returns bigint language plpgsql as $$
declare
    epoch bigint := (generation << 40) + nextval('handover.epochs');
begin
    if epoch <= earlier then
        update handover.meta set server = '';
        return null;
    end if;
    return epoch;
end $$;

-- For users: for a server whose timeline stays the same in a failover. Each start of the server
-- then begins a new generation.
create function handover.ignore_timeline() returns void language sql as $$
    update handover.meta set ignores_timeline = true
$$;

-- For users: fails the caller's transaction unless the token is the task's newest, and keeps claims
-- out until the transaction ends.
create or replace function handover.fence(name text, epoch bigint, session text) returns void language plpgsql as $$
begin
    -- A process that freezes inside this transaction must not keep the task from all other nodes.
    if current_setting('idle_in_transaction_session_timeout')::interval not between '1 ms' and '60 s' then
        perform set_config('idle_in_transaction_session_timeout', '60s', true);
    end if;
    perform from handover.tasks t
    where t.name = fence.name and t.epoch = fence.epoch and t.owner = session and t.stage = 'started'
        and t.epoch >> 40 = handover.generation()
    for key share;
    if not found then
        raise exception 'handover: this copy of % has lost the task, or the database has failed over', name
            using errcode = 'HO001';
    end if;
end $$;

---------------------------------------------------------------------------------------------------
-- The cluster and its nodes

-- Records the first cluster's name, and refuses every other cluster.
create function handover.admit(name text) returns void language plpgsql as $$
declare
    recorded text;
begin
    update handover.meta set cluster = name where cluster is null;
    select cluster into recorded from handover.meta;
    if recorded <> name then
        raise exception 'handover: this schema belongs to the cluster %, not to %: give each cluster a schema or database of its own, or if you have renamed the cluster, stop all nodes with the old name, and run: select handover.rename_cluster(%)',
            quote_literal(recorded), quote_literal(name), quote_literal(name) using errcode = 'HO003';
    end if;
end $$;

-- For users: admits nodes with this cluster name from now on, and no others.
create function handover.rename_cluster(name text) returns void language sql as $$
    update handover.meta set cluster = name
$$;

-- Records a session's address. Returns the address, or null, of each other session that beats.
create function handover.announce(me text, my_address text) returns setof text language plpgsql as $$
begin
    perform set_config('synchronous_commit', 'off', true);
    -- Of two nodes that start at once, the second must see the first.
    perform pg_advisory_xact_lock(1751215716, 4);
    insert into handover.sessions (session, beat, beat_at, address) values (me, 0, clock_timestamp(), my_address)
    on conflict (session) do update set address = my_address;
    return query
    select address from handover.sessions where session <> me and beat_at > clock_timestamp() - interval '5 seconds'
    order by beat_at desc limit 1000;
end $$;

-- Refuses a write while the session's previous write has not committed. Without this lock, a node
-- whose commits hang would take a write that changes nothing for a recovery, and would leave one
-- more server process behind at each timeout.
create function handover.await_previous_write(me text) returns void language plpgsql as $$
declare
    holder record;
begin
    perform pg_advisory_xact_lock(1751215717, hashtext(me));
exception when lock_not_available then
    select pid, a.wait_event, a.wait_event_type into holder from pg_locks l join pg_stat_activity a using (pid)
    where l.locktype = 'advisory' and l.classid = 1751215717 and l.objid = hashtext(me)::oid and l.granted;
    -- That process waits for a connection that the node has given up.
    if holder.wait_event_type = 'Client' then
        perform pg_terminate_backend(holder.pid);
    end if;
    raise exception 'handover: an earlier write of this node has not committed: %', case
        when holder.wait_event = 'SyncRep'
        then 'it waits for a synchronous standby; bring the standby back, or change synchronous_standby_names'
        else format('see the server process %s in pg_stat_activity', holder.pid) end
        using errcode = 'lock_not_available';
end $$;

---------------------------------------------------------------------------------------------------
-- Notifications

-- Wakes the nodes, at most once in 20 ms: transactions that notify commit one at a time. A poll
-- that follows a notification makes its node poll again, and so finds the work of skipped ones.
-- Triggers call this in a user's transaction, whose role may have no right to change the sequence.
create function handover.notify() returns void language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
    now_ms bigint := date_part('epoch', clock_timestamp()) * 1000;
    latest bigint := coalesce(pg_sequence_last_value('handover.notified'), 0);
begin
    if now_ms - latest / 2 not between -20 and 19 then
        perform setval('handover.notified', now_ms * 2), pg_notify('handover', '');
    elsif latest % 2 = 0 then
        perform setval('handover.notified', latest + 1);
    end if;
end $$;

-- The milliseconds until a poll may find work whose notification was skipped, or null.
create function handover.until_skipped_work() returns bigint language plpgsql as $$
declare
    latest bigint := coalesce(pg_sequence_last_value('handover.notified'), 0);
    age bigint := date_part('epoch', clock_timestamp()) * 1000 - latest / 2;
begin
    return case
        when age between 0 and 20 and latest % 2 = 0 then 21 - age
        when age between 0 and 20 then 5
        -- The transaction that skipped may still be waiting for its disk.
        when age between 0 and 500 and latest % 2 = 1 then age - 15
    end;
end $$;

create function handover.notify_at_commit() returns trigger language plpgsql as $$
begin
    if tg_table_name = 'tasks' then
        if new.stage = 'started' then
            return null;
        end if;
    end if;
    -- During a burst, handover.notify has nothing to do, and its change of role is costly.
    if (pg_sequence_last_value('handover.notified') % 2 = 1
        and handover.unix_ms(clock_timestamp()) - pg_sequence_last_value('handover.notified') / 2 between 0 and 18) is not true then
        perform handover.notify();
    end if;
    return null;
end $$;

create constraint trigger notify_at_commit after insert on handover.tasks initially deferred
    for each row execute function handover.notify_at_commit();
create constraint trigger notify_at_commit after insert on handover.signalled initially deferred
    for each row execute function handover.notify_at_commit();
create constraint trigger notify_at_commit after insert on handover.chores initially deferred
    for each row execute function handover.notify_at_commit();

---------------------------------------------------------------------------------------------------
-- Families. A child's name is PARENT~TAG/KEY, or PARENT+TAG/KEY if the child is detached.

create function handover.tag(run uuid) returns text language sql immutable as $$
    select right(run::text, 8)
$$;

create function handover.is_child(name text) returns boolean language sql immutable as $$
    select name ~ '.[~+][0-9a-f]{8}/'
$$;

-- The parent's name, the mark and the tag, or null.
create function handover.parent_of(name text) returns text[] language sql immutable as $$
    select case when handover.is_child(name) then regexp_match(name, '^(.+)([~+])([0-9a-f]{8})/') end
$$;

create function handover.has_children(a_name text, a_run uuid) returns boolean language plpgsql stable set enable_seqscan = off as $$
declare
    prefix text collate "C" := a_name || '~' || handover.tag(a_run);
begin
    return (select min(name) from handover.tasks where name >= prefix || '/' and name < prefix || '0') is not null;
end $$;

---------------------------------------------------------------------------------------------------
-- Trace context: the header traceparent, directly followed by the header tracestate.

-- For users: sets the W3C trace context of the tasks and signals that the rest of this transaction
-- creates. After an invalid or null traceparent they have none.
create function handover.set_trace(traceparent text, tracestate text default null) returns void language plpgsql as $$
declare
    -- The characters that Rust trims. As bytes, because SQL_ASCII has no Unicode escapes.
    spaces constant text := convert_from(decode('090a0b0c0d20c285c2a0e19a80e28080e28081e28082e28083e28084e28085e28086'
        || 'e28087e28088e28089e2808ae280a8e280a9e280afe2819fe38080', 'hex'), 'UTF8');
    parent text collate "C" := lower(btrim(traceparent, spaces) collate "C");
    state text collate "C" := btrim(tracestate, spaces);
begin
    perform set_config('handover_trace.context', case
        when parent ~ '^00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}$'
        then parent || case when octet_length(state) <= 512 and state !~ '[^ -~]' then state else '' end
        else '' end, true);
end $$;

-- The caller's own context, or else that of the transaction.
create function handover.trace(own text) returns text language sql stable as $$
    select coalesce(own, nullif(current_setting('handover_trace.context', true), ''))
$$;

-- The column `nodes` for a context: the MessagePack map {"t": trace}.
create function handover.traced_nodes(trace text) returns bytea language sql stable as $$
    select decode('81a174da', 'hex') || int2send(octet_length(trace)::smallint) || convert_to(trace, 'UTF8')
$$;

---------------------------------------------------------------------------------------------------
-- Ending runs

-- Ends rows that the caller has locked.
create function handover.finish(names text[], stages text[], outputs bytea[], errors text[], retentions interval[])
returns void language plpgsql as $$
declare
    has_freed boolean;
begin
    with ended as (
        update handover.tasks t
        set stage = e.stage, output = e.output, error = e.error, keeper = null, held = false,
            state = case when e.stage = 'failed' then t.state end, delete_after = clock_timestamp() + e.retention,
            wake_at = null, quarantine = null, cancelling = null, ended_ms = handover.unix_ms(clock_timestamp())
        from unnest(names, stages, outputs, errors, retentions) e (name, stage, output, error, retention)
        where t.name = any (names) and t.name = e.name collate "C"
        returning t.limit_key
    ), freed as (
        insert into handover.freed (limit_key) select distinct limit_key from ended where limit_key is not null returning 1
    ), followed as (
        insert into handover.chores (what, name) select 'follow_up', name from handover.follow_ups where name = any (names)
    )
    select exists (select from freed) into has_freed;
    if has_freed then
        perform handover.notify();
    end if;
end $$;

-- A follow-up that an open transaction has locked is being requested again, after the cancellation.
create function handover.drop_follow_ups(names text[]) returns void language plpgsql as $$
begin
    delete from handover.follow_ups where name = any (array(
        select name from handover.follow_ups where name = any (names) for update skip locked));
end $$;

-- Ends locked rows as cancelled, and leaves a notice for each keeper except `informed`.
create function handover.finish_cancelled(names text[], retention interval, informed text) returns void language plpgsql as $$
begin
    insert into handover.notices (keeper, name, run)
    select keeper, name, run from handover.tasks where name = any (names) and coalesce(keeper <> informed, keeper is not null);
    if found then
        perform handover.notify();
    end if;
    perform handover.finish(names, array_fill('cancelled'::text, array[cardinality(names)]), null, null,
        array_fill(retention, array[cardinality(names)]));
end $$;

-- Cancels up to `most` attached descendants of a run. Returns their number, and whether all are ended.
create function handover.cancel_descendants(a_name text, a_run uuid, retention interval, most integer, out ended integer, out is_done boolean)
language plpgsql as $$
declare
    -- '0' is the character after '/'.
    low text collate "C" := a_name || '~' || handover.tag(a_run) || '/';
    high text collate "C" := a_name || '~' || handover.tag(a_run) || '0';
    detached constant text := '[+][0-9a-f]{8}/';
    names text[];
begin
    names := array(
        select name from handover.tasks
        where name >= low and name < high and delete_after is null and substr(name, length(low)) !~ detached
        order by name limit most for update skip locked);
    ended := cardinality(names);
    if ended > 0 then
        perform handover.drop_follow_ups(names), handover.finish_cancelled(names, retention, null);
    end if;
    -- A new snapshot, which has the children that were created before their parents were locked.
    perform from handover.tasks
    where name >= low and name < high and delete_after is null and substr(name, length(low)) !~ detached
    order by name limit 1;
    is_done := not found;
end $$;

-- Cancels some descendants of a locked run now, and leaves the others to the polls.
create function handover.cascade(a_name text, a_run uuid, a_retention interval, most integer) returns void language plpgsql as $$
begin
    -- The snapshot of a stricter isolation level may lack children.
    if not (handover.cancel_descendants(a_name, a_run, a_retention, most)).is_done
        or current_setting('transaction_isolation') <> 'read committed' then
        insert into handover.chores (what, name, run, retention) values ('cancel', a_name, a_run, a_retention);
    end if;
end $$;

-- Cancels a locked run for a node. The session `informed` reads the answer, and needs no notice.
create function handover.cancel_run(a_name text, a_run uuid, retention interval, informed text) returns void language plpgsql as $$
begin
    -- A follow-up of a run that is being cancelled was requested after the cancellation.
    if (select cancelling is null from handover.tasks where name = a_name) then
        perform handover.drop_follow_ups(array[a_name]);
    end if;
    perform handover.finish_cancelled(array[a_name], retention, informed);
    perform handover.cascade(a_name, a_run, retention, 50);
end $$;

-- For users: cancels a task, its follow-up and its attached descendants. Returns false if the task
-- is unknown or has ended.
create or replace function handover.cancel(name text) returns boolean
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    the_run uuid;
begin
    select t.run into the_run from handover.tasks t where t.name = cancel.name and t.delete_after is null for update;
    perform handover.drop_follow_ups(array[name]);
    if the_run is null then
        return false;
    end if;
    perform handover.finish_cancelled(array[name], interval '7 days', null);
    perform handover.cascade(name, the_run, interval '7 days', null);
    -- Never skipped, because the caller's transaction may commit much later.
    perform pg_notify('handover', '');
    return true;
end $$;

---------------------------------------------------------------------------------------------------
-- Creating runs

-- Unlike version 1's, this pattern does not depend on the setting standard_conforming_strings.
create or replace function handover.check_name(what text, value text, longest integer) returns void language plpgsql immutable as $$
begin
    if value is null or value = '' or octet_length(convert_to(value, 'UTF8')) > longest
        or value ~ E'[\\x01-\\x1f\\x7f-\\x9f]' then
        raise exception 'handover: a % needs 1 to % bytes and no control characters', what, longest
            using errcode = 'invalid_parameter_value';
    end if;
end $$;

-- The size of a JSON value as MessagePack, as handover-postgres converts it.
create function handover.encoded_size(args jsonb) returns bigint language sql immutable as $$
    with parts (part) as (select jsonb_path_query(args, 'strict $.**')),
    texts (size) as (
        select octet_length(part #>> '{}') from parts where jsonb_typeof(part) = 'string'
        union all
        select octet_length(jsonb_object_keys(part)) from parts where jsonb_typeof(part) = 'object'
    ), lists (size) as (
        select case jsonb_typeof(part) when 'array' then jsonb_array_length(part) else (select count(*) from jsonb_object_keys(part)) end
        from parts where jsonb_typeof(part) in ('array', 'object')
    ), numbers (value) as (select part::numeric from parts where jsonb_typeof(part) = 'number')
    select sum(size)::bigint from (
        select size + case when size < 32 then 1 when size < 256 then 2 when size < 65536 then 3 else 5 end from texts
        union all
        select case when size < 16 then 1 when size < 65536 then 3 else 5 end from lists
        union all
        select case when scale(value) > 0 then 9 when value between -32 and 127 then 1 when value between -128 and 255 then 2
            when value between -32768 and 65535 then 3 when value between -2147483648 and 4294967295 then 5 else 9 end
        from numbers
        union all
        select 1 from parts where jsonb_typeof(part) in ('null', 'boolean')
    ) sizes (size)
$$;

-- Whether arguments exceed a size. JSON grows at most threefold when it is encoded.
create function handover.exceeds(args bytea, args_json jsonb, size integer) returns boolean language plpgsql immutable as $$
declare
    written integer := coalesce(octet_length(args), octet_length(args_json::text), 0);
begin
    if args_json is null or written > size or written * 3 <= size then
        return written > size;
    end if;
    return handover.encoded_size(args_json) > size;
end $$;

-- The limit_max of a run that has a key, but no concurrency limit.
create function handover.no_limit() returns integer language sql immutable as $$
    select 2147483647
$$;

-- The stage in which a run waits. A run with a limit waits outside the list of ready runs until a
-- poll finds that its key has a free slot, so one key's backlog is in the way of no other run. The
-- caller adds the key of a blocked run to handover.freed.
create function handover.waiting_stage(not_before timestamptz, limit_key text) returns text language sql as $$
    select case when not_before > clock_timestamp() then 'later' when limit_key is not null then 'blocked' else 'ready' end
$$;

-- `run`, moved to the millisecond after `earlier` unless it is greater already.
create function handover.run_after(earlier uuid, run uuid) returns uuid language sql immutable as $$
    select case when run > earlier then run else overlay(replace(run::text, '-', '') placing lpad(to_hex(least(
        ('x' || left(replace(earlier::text, '-', ''), 12))::bit(48)::bigint + 1, (1::bigint << 48) - 1)), 12, '0') from 1)::uuid end
$$;

-- Inserts a run, in place of the ended run `replaced` if there is one. Without a keeper the run
-- waits. Returns false if another transaction was faster.
create function handover.insert_run(
    run_ handover.follow_ups, a_keeper text, replaced uuid, is_follow_up boolean
) returns boolean language plpgsql as $$
declare
    family text[] := handover.parent_of(run_.name);
    the_stage text := case when a_keeper is null then handover.waiting_stage(run_.not_before, run_.limit_key) else 'started' end;
    parent record;
    old_stage text;
    old_owner text;
    ancestors bigint := 0;
begin
    if family is not null then
        ancestors := cardinality(regexp_split_to_array(substr(run_.name, 2), '[~+][0-9a-f]{8}/')) - 1;
        -- The lock orders this child before or after a cancellation of its parent.
        select run, stage, priority, cancelling, previous_run, previous_stage into parent
        from handover.tasks where name = family[1] for key share;
        if handover.tag(parent.run) = family[3] then
            run_.priority := parent.priority;
        end if;
        if family[2] = '~' and (case when handover.tag(parent.run) = family[3]
            then parent.stage = 'cancelled' or parent.cancelling is not null
            else handover.tag(parent.previous_run) = family[3] and parent.previous_stage = 'cancelled' end) then
            the_stage := 'cancelled';
        end if;
    end if;
    if replaced is not null then
        delete from handover.tasks where name = run_.name and run = replaced and delete_after is not null
        returning stage, owner into old_stage, old_owner;
        if found then
            delete from handover.signals where name = run_.name and run = replaced;
        end if;
    end if;
    insert into handover.tasks (
        name, run, kind, args, args_json, is_large, nodes, keeper, stage, priority, not_before, limit_key, limit_max,
        previous_run, previous_stage, previous_owner, delete_after, ended_ms, number
    ) overriding system value values (
        run_.name, run_.run, run_.kind, run_.args, run_.args_json, handover.exceeds(run_.args, run_.args_json, 4096),
        coalesce(run_.nodes, ''), case when the_stage = 'started' then a_keeper end, the_stage, coalesce(run_.priority, 0),
        run_.not_before, run_.limit_key, run_.limit_max, replaced, old_stage, case when is_follow_up then old_owner end,
        case when the_stage = 'cancelled' then clock_timestamp() + interval '1 hour' end,
        case when the_stage = 'cancelled' then handover.unix_ms(clock_timestamp()) end,
        nextval('handover.tasks_number_seq') - (ancestors << 48)
    ) on conflict (name) do nothing;
    if not found then
        return false;
    end if;
    if the_stage = 'blocked' then
        insert into handover.freed (limit_key) values (run_.limit_key);
    end if;
    return true;
end $$;

-- Creates a run or a follow-up, or joins the name's run.
create function handover.create_run(
    run_ handover.follow_ups, a_keeper text, again boolean, follows boolean, out the_run uuid, out the_kind text
) language plpgsql as $$
declare
    t record;
    promised uuid;
begin
    again := again or follows;
    -- Repeats only if another transaction changes the row meanwhile.
    loop
        select run, kind, delete_after is not null as has_ended, stage = 'started' or owner is not null as has_begun,
            cancelling is not null as is_cancelling
        into t from handover.tasks where name = run_.name;
        the_run := t.run;
        the_kind := t.kind;
        if t.run is null or (t.has_ended and case when a_keeper is null then again and t.run <> run_.run else t.run < run_.run end) then
            promised := null;
            if t.run is not null and a_keeper is null then
                -- Callers already wait for the id of a follow-up that no poll has promoted yet.
                delete from handover.follow_ups where name = run_.name returning run into promised;
                run_.run := coalesce(handover.run_after(t.run, promised), run_.run);
            end if;
            the_run := run_.run;
            the_kind := run_.kind;
            exit when handover.insert_run(run_, a_keeper, t.run, promised is not null);
        elsif t.has_ended or t.run = run_.run or t.kind <> run_.kind or not (follows or (again and t.is_cancelling)) then
            exit;
        elsif not t.has_begun then
            -- The joined run must not start before the caller's changes are committed.
            perform from handover.tasks
            where name = run_.name and run = t.run and delete_after is null and stage <> 'started' and owner is null for share;
            continue when not found;
            -- The chore's trigger wakes the nodes, whose polls have skipped the locked row.
            insert into handover.chores (what, name) values ('follow_up', run_.name);
            exit;
        else
            run_.run := handover.run_after(t.run, run_.run);
            insert into handover.follow_ups as f select (run_).* on conflict (name) do update
            set run = handover.run_after(t.run, f.run), kind = excluded.kind, args = excluded.args, args_json = excluded.args_json,
                nodes = excluded.nodes, priority = excluded.priority, not_before = excluded.not_before,
                limit_key = excluded.limit_key, limit_max = excluded.limit_max
            returning run into the_run;
            -- The run may end before this transaction commits.
            insert into handover.chores (what, name) values ('follow_up', run_.name);
            exit;
        end if;
    end loop;
end $$;

create or replace function handover.make_1(
    a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_nodes bytea, a_keeper text,
    a_priority integer, a_not_before timestamptz, a_key text, a_max integer, a_again boolean,
    out the_run uuid, out the_kind text
) language plpgsql as $$
begin
    select * into the_run, the_kind from handover.create_run(
        (a_name, a_run, a_kind, a_args, a_json, a_nodes, a_priority, a_not_before, a_key, a_max), a_keeper, coalesce(a_again, false), false);
end $$;

create function handover.require_version_2(feature text) returns void language plpgsql as $$
declare
    old_session text := (select min(session) from handover.sessions where polled_1_at > clock_timestamp() - interval '10 seconds');
begin
    if old_session is not null then
        raise exception 'handover: % need version 2 of the schema on every node, and the session % knows only version 1: finish the deploy first',
            feature, old_session using errcode = 'feature_not_supported';
    end if;
end $$;

-- Inserts a run that has a new name, small arguments, and neither a parent, a start time nor a key.
-- Returns false for any other run. PL/pgSQL prepares each expression again in each transaction, so
-- the branches of the general path cost the user's transaction time even if none is taken.
create function handover.insert_plain_run(a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_priority integer, a_trace text)
returns boolean language plpgsql as $$
begin
    insert into handover.tasks (name, run, kind, args, args_json, nodes, stage, priority)
    select a_name, a_run, a_kind, a_args, a_json, coalesce(handover.traced_nodes(a_trace), ''), 'ready', coalesce(a_priority, 0)
    where coalesce(octet_length(a_args), octet_length(a_json::text) * 3) <= 4096 and not handover.is_child(a_name)
        and not exists (select from handover.tasks where name = a_name)
    on conflict (name) do nothing;
    return found;
end $$;

-- Creates a run for a user's transaction.
create function handover.enqueue_2(
    a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_priority integer, a_not_before timestamptz,
    a_key text, a_max integer, again boolean, follows boolean, a_trace text, out the_run uuid, out the_kind text
) language plpgsql as $$
declare
    feature text := case when handover.exceeds(a_args, a_json, 4096) then 'args over 4096 bytes' when follows then 'follow-ups' end;
    trace text := handover.trace(a_trace);
    made record;
begin
    if feature is not null then
        if handover.exceeds(a_args, a_json, 1048576) then
            raise exception 'handover: args take 1048576 bytes at most, as text and encoded: put the data into a table, and pass its key'
                using errcode = 'invalid_parameter_value';
        end if;
        perform handover.require_version_2(feature);
    end if;
    made := handover.create_run(
        (a_name, a_run, a_kind, a_args, a_json, handover.traced_nodes(trace), a_priority, a_not_before, a_key, a_max),
        null, again, follows);
    the_run := made.the_run;
    the_kind := made.the_kind;
end $$;

-- Creates the runs of a `Call` from Rust. Returns the first name that has a run of another kind,
-- and on a second line that kind, or null.
create function handover.enqueue_many_2(request jsonb) returns text language plpgsql as $$
declare
    how jsonb;
    task jsonb := request->'tasks'->0;
    made record;
    conflict text;
begin
    if request->'tasks'->1 is null and request @> '{"not_before_ms": null, "limit_key": null, "follow_up": false}'
        and handover.insert_plain_run(task->>0, (task->>1)::uuid, request->>'kind', decode(task->>2, 'base64'), null,
            (request->>'priority')::integer, handover.trace(request->>'trace')) then
        return null;
    end if;
    how := request - 'tasks';
    for task in select jsonb_array_elements(request->'tasks') loop
        made := handover.enqueue_2(task->>0, (task->>1)::uuid, how->>'kind', decode(task->>2, 'base64'), null,
            (how->>'priority')::integer, to_timestamp((how->>'not_before_ms')::float8 / 1000), how->>'limit_key',
            (how->>'limit_max')::integer, (how->>'again')::boolean, (how->>'follow_up')::boolean, how->>'trace');
        if made.the_kind <> how->>'kind' then
            conflict := coalesce(conflict, (task->>0) || chr(10) || made.the_kind);
        end if;
    end loop;
    return conflict;
end $$;

-- Checks the arguments of handover.start and handover.follow_up, and creates the run.
create function handover.start_checked(
    name text, kind text, args jsonb, priority integer, not_before timestamptz, limit_key text, limit_max integer,
    again boolean, follows boolean
) returns uuid language plpgsql as $$
declare
    -- Version 7: the time in milliseconds, then random bits.
    id uuid := overlay(overlay(replace(gen_random_uuid()::text, '-', '')
        placing lpad(to_hex((extract(epoch from clock_timestamp()) * 1000)::bigint), 12, '0') from 1) placing '7' from 13);
    made record;
begin
    perform handover.check_name('name', name, 255), handover.check_name('kind', kind, 64);
    if limit_key is not null or limit_max is not null then
        limit_key := coalesce(limit_key, 'kind:' || kind);
        perform handover.check_name('limit_key', limit_key, 255);
        limit_max := coalesce(limit_max, handover.no_limit());
        if limit_max < 1 then
            raise exception 'handover: limit_max must be 1 or more' using errcode = 'invalid_parameter_value';
        end if;
    end if;
    if not isfinite(not_before) then
        raise exception 'handover: not_before must be a finite time' using errcode = 'invalid_parameter_value';
    end if;
    if not_before is null and limit_key is null and not follows
        and handover.insert_plain_run(name, id, kind, null, coalesce(args, 'null'), priority, handover.trace(null)) then
        return id;
    end if;
    made := handover.enqueue_2(name, id, kind, null, coalesce(args, 'null'), priority, not_before, limit_key, limit_max, again, follows, null);
    if made.the_kind <> kind then
        raise exception 'handover: the name % has a run of kind %: choose another name', name, made.the_kind
            using errcode = 'unique_violation';
    end if;
    return made.the_run;
end $$;

-- For users: starts a task when the caller's transaction commits, or joins the run that the name
-- has. Returns the run's id.
create or replace function handover.start(
    name text, kind text, args jsonb default 'null', priority integer default 0, not_before timestamptz default null,
    limit_key text default null, limit_max integer default null, again boolean default false
) returns uuid language plpgsql as $$
begin
    return handover.start_checked(name, kind, args, priority, not_before, limit_key, limit_max, coalesce(again, false), false);
end $$;

-- For users: makes sure that a run of this name starts after the caller's transaction commits.
-- Returns that run's id.
create function handover.follow_up(
    name text, kind text, args jsonb default 'null', priority integer default 0, not_before timestamptz default null,
    limit_key text default null, limit_max integer default null
) returns uuid language plpgsql as $$
begin
    return handover.start_checked(name, kind, args, priority, not_before, limit_key, limit_max, true, true);
end $$;

---------------------------------------------------------------------------------------------------
-- Signals. The limits are MAX_SIGNALS and MAX_INBOX_BYTES. Senders do not wait for each other, so
-- open transactions can exceed the limits together.

-- Returns 'stored', 'repeated', 'ended' or 'full'.
create function handover.store_signal(a_name text, a_run uuid, a_stage text, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text)
returns text language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    the_size integer := coalesce(octet_length(a_value), octet_length(a_json::text));
begin
    if exists (select from handover.signals where name = a_name and run = a_run and id = a_id) then
        return 'repeated';
    elsif a_stage in ('finished', 'cancelled') then
        return 'ended';
    elsif (select count(*) >= 1000 or sum(size) + the_size > 4 << 20 from handover.signals
        where name = a_name and run = a_run and not is_consumed) then
        return 'full';
    end if;
    insert into handover.signals (name, run, id, signal, value, value_json, size, trace)
    values (a_name, a_run, a_id, a_signal, a_value, a_json, the_size, a_trace) on conflict do nothing;
    if not found then
        return 'repeated';
    end if;
    insert into handover.signalled (name, run) values (a_name, a_run);
    return 'stored';
end $$;

-- Stores a signal for a user's transaction. Returns null for an unknown task.
create function handover.signal_2(a_name text, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text)
returns text language plpgsql as $$
begin
    perform handover.require_version_2('signals');
    return (select handover.store_signal(a_name, run, stage, a_id, a_signal, a_value, a_json, handover.trace(a_trace))
        from handover.tasks where name = a_name);
end $$;

-- For users: sends a signal when the caller's transaction commits. Returns false if the key repeats.
-- With a kind, first starts the task unless the name has a run.
create function handover.signal(
    name text, signal text, value jsonb default 'null', key text default null, kind text default null, args jsonb default 'null'
) returns boolean language plpgsql as $$
declare
    hash bytea := sha256(convert_to(signal || chr(10) || coalesce(key, gen_random_uuid()::text), 'UTF8'));
    outcome text;
begin
    perform handover.check_name('name', name, 255), handover.check_name('signal', signal, 255);
    if key = '' then
        raise exception 'handover: the key is empty: pass the id of the event, or no key' using errcode = 'invalid_parameter_value';
    elsif handover.exceeds(null, value, 49152) then
        raise exception 'handover: a signal takes 49152 bytes at most, as text and encoded: put the data into a table, and pass its key'
            using errcode = 'invalid_parameter_value';
    elsif kind is not null then
        perform handover.start(name, kind, args);
    end if;
    outcome := handover.signal_2(name, ('x' || encode(substr(hash, 1, 8), 'hex'))::bit(64)::bigint, signal, null, coalesce(value, 'null'), null);
    if outcome is null then
        raise exception 'handover: no task is named %: check the name, or pass kind and args to start the task', name using errcode = 'HO004';
    elsif outcome = 'ended' then
        raise exception 'handover: the task % has ended, and reads no more signals: start a new run first', name using errcode = 'HO005';
    elsif outcome = 'full' then
        raise exception 'handover: the inbox of % is full, at 1000 unread signals or 4 MiB: try again later, and check that the task reads its signals', name
            using errcode = 'HO006';
    end if;
    return outcome = 'stored';
end $$;

create function handover.has_signal(a_name text, a_run uuid, awaited text[]) returns boolean language plpgsql as $$
begin
    return awaited is not null and exists (
        select from handover.signals where name = a_name and run = a_run and not is_consumed and signal = any (awaited));
end $$;

-- Wakes the sleepers that have their signal. Returns the signalled runs that `me` keeps, and the
-- milliseconds until the rest is worth another poll. `kinds` are those that this poll can start.
create function handover.deliver_signals(me text, kinds text[], out names text[], out next_ms bigint) language plpgsql as $$
declare
    s handover.signalled;
    t record;
    delivered bigint[];
begin
    for s in
        select * from handover.signalled it where coalesce((select keeper from handover.tasks where name = it.name), me) = me
        order by id limit 500 for update skip locked
    loop
        -- The lock orders this signal before or after the run's sleep.
        select run, kind, keeper, paused, wake_at, awaits into t from handover.tasks where name = s.name for no key update skip locked;
        if not found and exists (select from handover.tasks where name = s.name) then
            next_ms := least(next_ms, 1 + date_part('epoch', clock_timestamp() - s.made_at) * 250);
            continue;
        elsif t.run is distinct from s.run then
            -- The row was deleted before the sender committed.
            delete from handover.signals where name = s.name and run = s.run;
        elsif t.keeper <> me then
            continue;
        elsif t.keeper = me then
            names := array_remove(names, s.name::text) || s.name::text;
        elsif t.wake_at > now() and not t.paused and handover.has_signal(s.name, s.run, t.awaits) then
            update handover.tasks set wake_at = now() where name = s.name;
            perform handover.notify() where t.kind <> all (kinds);
        end if;
        delivered := delivered || s.id;
    end loop;
    delete from handover.signalled where id = any (delivered);
    if cardinality(delivered) >= 250 then
        next_ms := 0;
    end if;
end $$;

---------------------------------------------------------------------------------------------------
-- A node's batch of writes and commands. Each function below serves the requests of one operation.
-- It locks and judges the rows, and then changes all accepted rows in one statement.

-- `at` is the request's position in the batch, and in the arrays of large values.
create type handover.request as (at integer, op text, name text collate "C", run uuid, lease bigint, epoch bigint, seq bigint, more jsonb);
create type handover.reply as (at integer, answer text, epoch bigint, text_ text, run uuid, seq bigint, state bytea, output bytea);

create function handover.requested_run(r handover.request, args bytea, nodes bytea) returns handover.follow_ups
language sql immutable as $$
    select row(r.name, r.run, r.more->>'kind', args, null, nodes, (r.more->>'priority')::integer,
        to_timestamp((r.more->>'not_before_ms')::float8 / 1000), r.more->>'limit_key', (r.more->>'limit_max')::integer)::handover.follow_ups
$$;

create function handover.retention(more jsonb) returns interval language sql immutable as $$
    select (more->>'retention_s')::float8 * interval '1 second'
$$;

create function handover.texts(list jsonb) returns text[] language plpgsql immutable as $$
begin
    return array(select jsonb_array_elements_text(list));
end $$;

-- Serves 'enqueue' and 'start', and creates the missing rows of claims.
create function handover.create_runs(me text, requests handover.request[], data bytea[], nodes_ bytea[])
returns handover.reply[] language plpgsql set lock_timeout = '1ms' as $$
declare
    r handover.request;
    replies handover.reply[];
    inserted text[];
begin
    -- One subtransaction for the batch. Only if a user's open transaction is creating one of the
    -- names does each request get its own.
    begin
        with rows_ as (
            insert into handover.tasks (name, run, kind, args, is_large, nodes, keeper, stage, priority, not_before, limit_key, limit_max)
            select n.name, n.run, n.kind, n.args, coalesce(octet_length(n.args) > 4096, false), coalesce(n.nodes, ''),
                case when q.op <> 'enqueue' then me end,
                case when q.op <> 'enqueue' then 'started' else handover.waiting_stage(n.not_before, n.limit_key) end,
                coalesce(n.priority, 0), n.not_before, n.limit_key, n.limit_max
            from unnest(requests) q, handover.requested_run(q, data[q.at], nodes_[q.at]) n
            where not handover.is_child(q.name)
            on conflict (name) do nothing
            returning name, stage, limit_key
        ), freed as (
            insert into handover.freed (limit_key) select distinct limit_key from rows_ where stage = 'blocked'
        )
        select array_agg(name) into inserted from rows_;
        foreach r in array requests loop
            if r.name = any (inserted) then
                replies := replies || (r.at, 'run', null, r.more->>'kind', r.run, null, null, null)::handover.reply;
            else
                replies := replies || handover.create_one(me, r, data[r.at], nodes_[r.at]);
            end if;
        end loop;
        return replies;
    exception when lock_not_available then
        replies := null;
    end;
    foreach r in array requests loop
        begin
            replies := replies || handover.create_one(me, r, data[r.at], nodes_[r.at]);
        exception when lock_not_available then
            replies := replies || (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
        end;
    end loop;
    return replies;
end $$;

create function handover.create_one(me text, r handover.request, args bytea, nodes bytea) returns handover.reply language plpgsql as $$
declare
    made record := handover.create_run(handover.requested_run(r, args, nodes), case when r.op <> 'enqueue' then me end,
        coalesce((r.more->>'again')::boolean, false), coalesce((r.more->>'follow_up')::boolean, false));
begin
    return (r.at, 'run', null, made.the_kind, made.the_run, null, null, null)::handover.reply;
end $$;

-- The answer to a request whose row could not be locked, or belongs to another run.
create function handover.refusal(r handover.request) returns text language plpgsql as $$
begin
    return case when exists (select from handover.tasks where name = r.name and run = r.run) then 'busy' else 'other' end;
end $$;

-- Serves 'claim'. The lock conflicts with fenced transactions, and keeps them out.
create function handover.claim(me text, generation bigint, requests handover.request[])
returns setof handover.reply language plpgsql as $$
declare
    t record;
    reply handover.reply;
    -- The store cannot have forgotten a later claim than the last one that it knows.
    same_generation boolean;
    is_repeated boolean;
    offer_is_current boolean;
    the_deaths integer;
    names text[];
    leases bigint[];
    epochs bigint[];
    all_deaths integer[];
    accepted_offers boolean[];
    cancelled text[];
begin
    for t in
        select r as request, r.at, r.name, r.run = row_.run as is_locked, r.lease as new_lease, r.more, row_.*,
            (r.more->>'offer_seq')::bigint as offer_seq, r.more->>'offer_writer' as offer_writer,
            (r.more->>'offer_lease')::bigint as offer_lease
        from unnest(requests) r left join lateral (
            select run, stage, owner, lease, epoch, held, paused, deaths, seq, state, output, error, delete_after, cancelling,
                offer_epoch
            from handover.tasks where name = r.name for update skip locked
        ) row_ on true
    loop
        reply := (t.at, null, null, null, null, null, null, null);
        same_generation := coalesce(t.epoch >> 40 = generation, false);
        is_repeated := coalesce(same_generation and t.owner = me and t.lease = t.new_lease, false);
        the_deaths := t.deaths
            + coalesce((t.more->>'fresh')::boolean and not is_repeated and t.lease is not null and not t.paused, false)::integer;
        if t.is_locked is not true then
            reply.answer := handover.refusal(t.request);
        elsif t.delete_after is not null and (t.stage = 'failed' and (t.more->>'revives')::boolean) is not true then
            reply := (t.at, t.stage, null, t.error, null, t.seq, t.state, t.output);
        elsif (case when t.owner = me then same_generation and t.lease > t.new_lease
            else t.held and t.owner is distinct from t.more->>'over' end) then
            reply.answer := 'held';
            reply.text_ := t.owner;
        elsif t.cancelling is not null then
            cancelled := cancelled || t.name::text;
            reply.answer := 'cancelled';
        elsif (t.more->>'fresh')::boolean and not is_repeated and (t.paused or the_deaths >= (t.more->>'max_deaths')::integer) then
            update handover.tasks set paused = true, deaths = 0, quarantine = case when the_deaths >= (t.more->>'max_deaths')::integer
                then format('its nodes died %s times in a row before its next checkpoint', t.more->>'max_deaths') else quarantine end
            where name = t.name;
            reply.answer := 'paused';
        else
            reply.epoch := case when is_repeated then t.epoch else handover.next_epoch(generation, t.epoch) end;
            if reply.epoch is null then
                reply.answer := 'busy';
                return next reply;
                continue;
            end if;
            names := names || t.name::text;
            leases := leases || t.new_lease;
            epochs := epochs || reply.epoch;
            all_deaths := all_deaths || the_deaths;
            offer_is_current := t.offer_seq >= t.seq and case
                -- The answer was lost, and the row has since named the claimant as its owner.
                when t.offer_epoch = reply.epoch then true
                -- There is no earlier owner to compare with.
                when t.owner is null or t.offer_writer is null then true
                -- The checkpoint of a sleep is the newest, unless a failover has lost a later one.
                when t.lease is null then not same_generation and t.offer_seq > t.seq
                when t.offer_writer = t.owner then t.offer_lease >= t.lease
                -- A failover has lost the later claim.
                else not same_generation and t.offer_lease > t.lease
            end;
            accepted_offers := accepted_offers || offer_is_current;
            reply := case when offer_is_current then (t.at, 'holds', reply.epoch, null, null, null, null, null)::handover.reply
                else (t.at, 'holds_from', reply.epoch, null, null, t.seq, t.state, null)::handover.reply end;
        end if;
        return next reply;
    end loop;
    if names is not null then
        update handover.tasks row_
        set stage = 'started', keeper = me, owner = me, lease = c.lease, epoch = c.epoch, deaths = c.deaths,
            -- This may be a delayed copy of the claim that preceded the sleep. The run then counts
            -- as held only from its next write, so that a poll with `again` recovers it.
            held = row_.wake_at is null or row_.owner <> me,
            offer_epoch = case when c.has_offer then c.epoch else row_.offer_epoch end,
            paused = false, quarantine = null, retried = false, wake_at = null, error = null, delete_after = null, ended_ms = null
        from unnest(names, leases, epochs, all_deaths, accepted_offers) c (name, lease, epoch, deaths, has_offer)
        where row_.name = any (names) and row_.name = c.name collate "C";
    end if;
    if cancelled is not null then
        perform handover.obey_cancellations(me, cancelled);
    end if;
end $$;

-- Ends locked runs whose cancellation has waited for their holder.
create function handover.obey_cancellations(me text, names text[]) returns void language plpgsql as $$
declare
    t record;
    one text;
begin
    foreach one in array names loop
        -- The cancellation of an ancestor may have ended the run meanwhile.
        select run, cancelling into t from handover.tasks where name = one;
        if t.cancelling is not null then
            perform handover.cancel_run(one, t.run, t.cancelling, me);
        end if;
    end loop;
end $$;

-- Serves the requests of a run's holder: 'keep', 'release', 'sleep', and the three ends.
create function handover.checkpoint(me text, generation bigint, requests handover.request[], states bytea[], data bytea[])
returns setof handover.reply language plpgsql as $$
declare
    t record;
    r handover.request;
    reply handover.reply;
    same_generation boolean;
    is_owner boolean;
    is_end boolean;
    -- The accepted requests, each with its new epoch, and without the number of an outdated checkpoint.
    kept handover.request[];
    ended handover.request[];
    cancelled handover.request[];
    obeyed text[];
    sleeps_briefly boolean := false;
begin
    -- Only an end conflicts with fenced transactions, and keeps them out.
    for t in
        select q as request, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling
            from handover.tasks where name = q.name for no key update skip locked
        ) row_ on true where q.op in ('keep', 'release', 'sleep')
        union all
        select q, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling
            from handover.tasks where name = q.name for update skip locked
        ) row_ on true where q.op not in ('keep', 'release', 'sleep')
    loop
        r := t.request;
        reply := (r.at, null, null, null, null, null, null, null);
        same_generation := coalesce(t.epoch >> 40 = generation, false);
        is_owner := coalesce(same_generation and t.owner = me and t.lease = r.lease, false);
        is_end := r.op in ('finished', 'failed', 'cancelled');
        if t.run is distinct from r.run then
            reply.answer := handover.refusal(r);
            -- The answer to this end was lost, and a follow-up has replaced the row since.
            if is_end and exists (select from handover.tasks
                where name = r.name and (previous_run, previous_stage, previous_owner) = (r.run, r.op, me)) then
                reply := (r.at, r.op, null, r.more->>'error', null, null, null, data[r.at]);
            end if;
        elsif t.delete_after is not null then
            reply := (r.at, t.stage, null, t.error, null, null, null, t.output);
        elsif r.op = 'sleep' and same_generation and t.owner = me and t.lease is null then
            reply := (r.at, 'holds', t.epoch, null, null, null, null, null);
        elsif (case
            when r.lease is null then same_generation and t.held and r.op <> 'cancelled'
            -- A claim after a sleep may have the same lease as the claim before.
            when is_owner then r.op = 'sleep' and r.epoch >> 40 = generation and r.epoch < t.epoch
            else (t.owner, t.lease) is distinct from (me, r.lease) and (same_generation or t.epoch > r.epoch)
        end) then
            reply.answer := 'held';
            reply.text_ := t.owner;
        else
            if r.lease is not null then
                r.epoch := case when is_owner then t.epoch else handover.next_epoch(generation, t.epoch) end;
                if r.epoch is null then
                    reply.answer := 'busy';
                    return next reply;
                    continue;
                end if;
                r.seq := case when r.seq >= t.seq then r.seq end;
                if r.op = 'sleep' and r.more->'signals' <> '[]' and handover.has_signal(r.name, r.run, handover.texts(r.more->'signals')) then
                    r.more := r.more || '{"delay_s": 0}';
                end if;
                -- A mere question writes nothing, nor does an end that handover.finish writes.
                if not (is_owner and t.held and r.seq is null and (is_end or r.op = 'keep')) then
                    kept := kept || r;
                end if;
            end if;
            if r.op = 'cancelled' then
                cancelled := cancelled || r;
                reply.answer := 'cancelled';
            elsif is_end then
                ended := ended || r;
                reply := (r.at, r.op, null, r.more->>'error', null, null, null, data[r.at]);
            elsif r.op <> 'keep' and t.cancelling is not null then
                obeyed := obeyed || r.name::text;
                reply.answer := 'cancelled';
            else
                reply := (r.at, 'holds', r.epoch, null, null, null, null, null);
                sleeps_briefly := sleeps_briefly or (r.op = 'sleep' and (r.more->>'delay_s')::float8 < 2);
            end if;
        end if;
        return next reply;
    end loop;
    if kept is not null then
        update handover.tasks row_
        set stage = 'started', owner = me, epoch = k.epoch, held = k.op not in ('release', 'sleep'), retried = false,
            keeper = case when k.op <> 'sleep' then me end,
            lease = case when k.op <> 'sleep' then k.lease end,
            wake_at = case when k.op = 'sleep' then clock_timestamp() + (k.more->>'delay_s')::float8 * interval '1 second' end,
            listens = k.op = 'sleep' and (k.more->>'listens')::boolean,
            awaits = case when k.op = 'sleep' and k.more->'signals' <> '[]' then handover.texts(k.more->'signals') end,
            error = case when k.op = 'sleep' then k.more->>'error' end,
            deaths = case when k.op in ('release', 'sleep') or k.seq > row_.seq then 0 else row_.deaths end,
            seq = coalesce(k.seq, row_.seq), state = case when k.seq is null then row_.state else states[k.at] end
        from unnest(kept) k
        where row_.name = any (array(select name from unnest(kept))) and row_.name = k.name;
    end if;
    if ended is not null then
        perform handover.finish(array_agg(name), array_agg(op), array_agg(data[at]), array_agg(more->>'error'),
            array_agg(handover.retention(more)))
        from unnest(ended);
    end if;
    if obeyed is not null then
        perform handover.obey_cancellations(me, obeyed);
    end if;
    foreach r in array coalesce(cancelled, '{}') loop
        if (select delete_after is null from handover.tasks where name = r.name) then
            perform handover.cancel_run(r.name, r.run, handover.retention(r.more), case when r.lease is not null then me end);
        end if;
    end loop;
    -- The nodes learn of a later wake time from their next heartbeat.
    if sleeps_briefly then
        perform handover.notify();
    end if;
end $$;

-- Makes failed runs wait again. The caller has locked them.
create function handover.retry_runs(names text[]) returns void language plpgsql as $$
begin
    with queued as (
        update handover.tasks
        set stage = handover.waiting_stage(null, limit_key), not_before = null, error = null, delete_after = null,
            retried = true, lease = null, paused = false, deaths = 0, queued_ms = default, ended_ms = null
        where name = any (names) returning limit_key
    )
    insert into handover.freed (limit_key) select distinct limit_key from queued where limit_key is not null;
    perform handover.notify();
end $$;

-- Ends the pause of runs that the caller has locked.
create function handover.resume_runs(names text[]) returns void language plpgsql as $$
begin
    update handover.tasks set paused = false, quarantine = null, deaths = 0,
        wake_at = case when paused and wake_at > now() then now() else wake_at end
    where name = any (names);
end $$;

-- Serves 'pause', which is a write of version 1, and one command other than 'sleep'.
create function handover.command(generation bigint, r handover.request) returns handover.reply language plpgsql as $$
declare
    t record;
    is_held boolean;
begin
    select run, kind, stage, held, epoch, paused, listens, wake_at, output, error, delete_after, cancelling into t
    from handover.tasks where name = r.name for no key update skip locked;
    if t.run is distinct from r.run then
        if r.op = 'cancel' and exists (select from handover.follow_ups where name = r.name and run = r.run) then
            perform handover.drop_follow_ups(array[r.name]);
            return (r.at, case when exists (select from handover.follow_ups where name = r.name) then 'busy' else 'cancelled' end,
                null, null, null, null, null, null)::handover.reply;
        end if;
        return (r.at, handover.refusal(r), null, null, null, null, null, null)::handover.reply;
    end if;
    is_held := t.held and t.epoch >> 40 = generation;
    if r.op = 'pause' then
        update handover.tasks set paused = true where name = r.name and t.stage not in ('later', 'blocked', 'ready') and not is_held;
        return (r.at, 'paused', null, null, null, null, null, null)::handover.reply;
    elsif r.op = 'retry' and t.stage = 'failed' then
        perform handover.retry_runs(array[r.name]);
    elsif t.delete_after is not null then
        return (r.at, t.stage, null, t.error, null, null, null, t.output)::handover.reply;
    elsif r.op = 'wake' and t.wake_at > clock_timestamp() and t.listens and not t.paused then
        update handover.tasks set wake_at = now() where name = r.name;
        perform handover.notify();
    elsif r.op = 'mark_paused' and t.stage = 'started' then
        update handover.tasks set paused = true, quarantine = coalesce(r.more->>'quarantine', quarantine) where name = r.name;
    elsif r.op = 'resume' then
        perform handover.resume_runs(array[r.name]);
        perform handover.notify() where t.paused and t.wake_at is not null;
    elsif r.op = 'cancel' then
        -- The stronger lock conflicts with transactions that are fenced or create a child.
        perform from handover.tasks where name = r.name for update skip locked;
        if not found then
            return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
        elsif not is_held then
            perform handover.cancel_run(r.name, r.run, handover.retention(r.more), null);
            return (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply;
        elsif t.cancelling is null then
            perform handover.drop_follow_ups(array[r.name]);
        end if;
        update handover.tasks set cancelling = handover.retention(r.more) where name = r.name;
        perform handover.cascade(r.name, r.run, handover.retention(r.more), 50);
    end if;
    return (r.at, 'run', null, t.kind, t.run, null, null, null)::handover.reply;
end $$;

-- Serves 'signal' and 'consume'.
create function handover.change_inbox(r handover.request, a_value bytea) returns handover.reply language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    outcome text;
begin
    select kind, stage, output into t from handover.tasks where name = r.name and run = r.run;
    if not found then
        outcome := 'other';
    elsif r.op = 'signal' then
        outcome := handover.store_signal(r.name, r.run, t.stage, (r.more->>'id')::bigint, r.more->>'signal', a_value, null, r.more->>'trace');
    else
        update handover.signals set is_consumed = true, value = null, value_json = null, trace = null, number = default
        where name = r.name and run = r.run and id = any (handover.texts(r.more)::bigint[]) and not is_consumed;
        delete from handover.signals where name = r.name and run = r.run and id = any (array(
            select id from handover.signals where name = r.name and run = r.run and is_consumed order by number desc offset 1000));
    end if;
    return case when outcome = 'ended' then (r.at, t.stage, null, null, null, null, null, t.output)::handover.reply
        when outcome in ('other', 'full') then (r.at, outcome, null, null, null, null, null, null)::handover.reply
        else (r.at, 'run', null, t.kind, r.run, null, null, null)::handover.reply end;
exception when lock_not_available then
    -- An open transaction has sent the same key.
    return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
end $$;

-- The entry point for a batch. Here and in poll_2 each statement is planned once. A plan from the
-- time of an empty table must use the indexes too.
create function handover.write_2(
    me text, ops text[], names text[], runs uuid[], leases bigint[], epochs bigint[], seqs bigint[],
    states bytea[], data bytea[], nodes bytea[], more text[], seen bigint
) returns table (answer text, epoch bigint, text_ text, run uuid, seq bigint, state bytea, output bytea)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    generation bigint := handover.checked_generation(seen);
    creates handover.request[];
    claims handover.request[];
    checkpoints handover.request[];
    commands handover.request[];
    created handover.reply[];
begin
    if not pg_try_advisory_xact_lock(1751215717, hashtext(me)) then
        perform handover.await_previous_write(me);
    end if;
    -- An epoch that a crash of the server took back would be given twice.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'local', true);
    end if;
    -- An empty batch returns once all earlier commits are durable. Only a commit that writes waits
    -- for the disk and for a synchronous standby.
    if cardinality(ops) = 0 then
        insert into handover.notices (keeper, name, run) values (me, '', gen_random_uuid());
        delete from handover.notices where keeper = me and name = '';
    end if;
    select
        array_agg(r) filter (where op in ('enqueue', 'start')
            or (op = 'claim' and w.run is distinct from (select t.run from handover.tasks t where t.name = w.name collate "C"))),
        array_agg(r) filter (where op = 'claim'),
        array_agg(r) filter (where op in ('keep', 'release', 'sleep', 'finished', 'failed', 'cancelled')),
        array_agg(r) filter (where op in ('pause', 'wake', 'mark_paused', 'resume', 'cancel', 'retry', 'signal', 'consume'))
    into creates, claims, checkpoints, commands
    from unnest(ops, names, runs, leases, epochs, seqs, more) with ordinality w (op, name, run, lease, epoch, seq, more_, at),
        lateral (select (at, op, name, w.run, lease, w.epoch, w.seq, more_::jsonb)::handover.request offset 0) made (r);
    if creates is not null then
        created := handover.create_runs(me, creates, data, nodes);
        claims := (select array_agg(c) from unnest(claims) c
            where c.at <> all (array(select at from unnest(created) m where m.answer = 'busy')));
    end if;
    return query
    select r.answer, r.epoch, r.text_, r.run, r.seq, r.state, r.output from (
        select * from unnest(created) m where ops[m.at] <> 'claim' or m.answer = 'busy'
        union all
        select * from handover.claim(me, generation, claims) where claims is not null
        union all
        select * from handover.checkpoint(me, generation, checkpoints, states, data) where checkpoints is not null
        union all
        select (one).* from (
            select case when c.op in ('signal', 'consume') then handover.change_inbox(c, data[c.at]) else handover.command(generation, c) end
            from unnest(commands) c offset 0) served (one)
    ) r order by r.at;
end $$;

create or replace function handover.write_1(
    me text, ops text[], names text[], runs uuid[], leases bigint[], epochs bigint[], seqs bigint[],
    states bytea[], data bytea[], nodes bytea[], more text[]
) returns table (answer text, epoch bigint, text_ text, run uuid, seq bigint, state bytea, output bytea)
language plpgsql as $$
begin
    return query select * from handover.write_2(me, ops, names, runs, leases, epochs, seqs, states, data, nodes, more, 0);
end $$;

---------------------------------------------------------------------------------------------------
-- An operator's commands

-- Refuses an old primary, makes the transaction durable, and wakes the nodes when it commits.
create function handover.begin_command(seen bigint) returns void language plpgsql as $$
begin
    perform handover.checked_generation(seen), pg_notify('handover', '');
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'local', true);
    end if;
end $$;

-- Does the work of handover.cancel_run for many locked runs.
create function handover.cancel_runs(names text[], retention interval) returns void language plpgsql as $$
declare
    parent record;
    budget integer := 2000;
begin
    for parent in
        select name, run from handover.tasks t where name = any (names) and (
            select min(name) from handover.tasks
            where name >= t.name || '~' || handover.tag(t.run) || '/' and name < t.name || '~' || handover.tag(t.run) || '0'
        ) is not null
    loop
        perform handover.cascade(parent.name, parent.run, retention, least(budget, 50));
        budget := greatest(0, budget - 50);
    end loop;
    -- Some of the runs may have ended as descendants.
    if found then
        names := array(select name from handover.tasks where name = any (names) and delete_after is null);
    end if;
    perform handover.drop_follow_ups(array(
        select name from handover.follow_ups f
        where name = any (names) and (select cancelling is null from handover.tasks where name = f.name)));
    perform handover.finish_cancelled(names, retention, null);
end $$;

-- Applies 'cancel', 'retry', 'pause' or 'resume' to the runs that a search has found, unless they
-- have got a keeper or another state since.
create function handover.apply_all(
    op text, retention interval, names text[], runs uuid[], states text[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
set enable_sort = on set enable_bitmapscan = on as $$
begin
    perform handover.begin_command(seen);
    select array_agg(s.name) filter (
            where t.run = s.run and keeper is null and handover.state_of(stage, paused, quarantine, keeper) = s.state and case op
                when 'cancel' then delete_after is null
                when 'retry' then stage = 'failed'
                when 'pause' then stage = 'started' and not paused
                when 'resume' then stage = 'started' and paused
            end),
        count(*) filter (where t.run is null and s.run = (select run from handover.tasks where name = s.name))
    into names, locked
    from unnest(names, runs, states) s (name, run, state) left join lateral (
        select run, stage, paused, quarantine, keeper, delete_after from handover.tasks where name = s.name for update skip locked
    ) t on true;
    changed := coalesce(cardinality(names), 0);
    if changed = 0 then
        return;
    elsif op = 'cancel' then
        perform handover.cancel_runs(names, retention);
    elsif op = 'retry' then
        perform handover.retry_runs(names);
    elsif op = 'resume' then
        perform handover.resume_runs(names);
    else
        update handover.tasks set paused = true where name = any (names);
    end if;
end $$;

-- Sets a pause or a rate, or removes it if the value is null. The limit is Controls::MAX.
create function handover.control(a_topic text, a_name text, a_value text, a_interval_us bigint, seen bigint)
returns void language plpgsql as $$
begin
    perform handover.begin_command(seen);
    -- The row's lock also keeps the limit exact.
    update handover.meta set controls_version = ('x' || right(gen_random_uuid()::text, 12))::bit(48)::bigint;
    delete from handover.controls where topic = a_topic and name = a_name;
    if a_value is not null then
        if (select count(*) from handover.controls) >= 1000 then
            raise exception 'handover: the cluster has 1000 pauses and rates: remove some' using errcode = 'program_limit_exceeded';
        end if;
        insert into handover.controls values (a_topic, a_name, a_value, a_interval_us, handover.unix_ms(clock_timestamp()));
    end if;
    insert into handover.freed (limit_key) select a_name where a_topic <> 'paused_kind';
end $$;

---------------------------------------------------------------------------------------------------
-- Rates. These functions follow `Pacer` in handover-core, whose tolerance is 100 ms.

create function handover.now_us() returns bigint language sql as $$
    select (date_part('epoch', clock_timestamp()) * 1000000)::bigint
$$;

-- Reserves turns for calls, unless the first is over a second away.
create function handover.reserve(a_key text, interval_us bigint, wanted bigint, out delay_us bigint, out turns bigint)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    turn_us bigint;
    now_us bigint;
begin
    perform set_config('synchronous_commit', 'off', true);
    loop
        select last_us + interval_us into turn_us from handover.call_turns where key = a_key for update;
        exit when found;
        insert into handover.call_turns values (a_key, 0, now()) on conflict do nothing;
        -- Each new key deletes old ones. A poll would keep their locks for too long.
        delete from handover.call_turns where key = any (array(
            select key from handover.call_turns where delete_after < now() order by delete_after limit 20 for update skip locked));
    end loop;
    now_us := handover.now_us();
    delay_us := greatest(0, turn_us - now_us);
    if delay_us > 1000000 then
        delay_us := delay_us - 500000;
        turns := 0;
        return;
    end if;
    turns := wanted;
    -- Three hundred years at most, so that nothing overflows.
    turn_us := now_us + delay_us + least((wanted - 1)::numeric * interval_us, 1e16);
    update handover.call_turns set last_us = turn_us, delete_after = to_timestamp(((turn_us + interval_us) / 60000000 + 2) * 60)
    where key = a_key;
end $$;

-- The number of runs that a key's pause and rate allow to start now, or null for any number.
-- With a rate, `turn_us` is the turn of the next start.
create function handover.allowed_starts(a_key text, out starts bigint, out turn_us bigint, out interval_us bigint)
language plpgsql as $$
declare
    is_paused boolean;
    late_us bigint;
begin
    select bool_or(topic = 'paused_key'), max(c.interval_us) into is_paused, interval_us
    from handover.controls c where topic in ('paused_key', 'rate') and name = a_key;
    if is_paused then
        starts := 0;
    elsif interval_us is not null then
        turn_us := coalesce((select last_us from handover.start_turns where key = a_key), 0) + interval_us;
        late_us := handover.now_us() - turn_us;
        if late_us >= 100000 then
            turn_us := turn_us + late_us;
            late_us := 0;
        end if;
        starts := case when late_us < 0 then 0 else 1 + late_us / interval_us end;
    end if;
end $$;

-- Uses a key's turn. Returns false if no run may start, and null if the key has no pause or rate.
create function handover.take_turn(a_key text) returns boolean language plpgsql as $$
declare
    allowed record := handover.allowed_starts(a_key);
begin
    if allowed.starts > 0 then
        -- A high rate starts several runs every 20 ms, instead of causing a poll for each.
        insert into handover.start_turns values (a_key, allowed.turn_us, allowed.turn_us + greatest(allowed.interval_us, 20000))
        on conflict (key) do update set last_us = excluded.last_us, unblock_us = excluded.unblock_us;
    end if;
    return allowed.starts > 0;
end $$;

---------------------------------------------------------------------------------------------------
-- Polls

-- Limits are exact because polls take turns in starting, blocking and unblocking limited runs.
create function handover.lock_limits() returns void language sql as $$
    select pg_advisory_xact_lock(1751215716, 2)
$$;

create function handover.started_with(key text) returns bigint language plpgsql as $$
begin
    return (select count(*) from handover.tasks where stage = 'started' and limit_key = key);
end $$;

create function handover.is_full(key text, limit_max integer) returns boolean language sql as $$
    select case when limit_max < handover.no_limit() then limit_max <= handover.started_with(key) else false end
$$;

-- Makes blocked runs ready, for the keys in handover.freed and those whose turn has come. Only the
-- runs that could start now become ready, and only the first 500 of a line, so that a pause of the
-- key has few runs to block again. Returns whether more keys wait.
create function handover.unblock() returns boolean language plpgsql as $$
<<this>>
declare
    key text collate "C";
    keys text[];
    first_id bigint;
    now_us bigint := handover.now_us();
    has_turns boolean;
    allowed record;
    marks integer;
    left_over text[];
    started bigint;
    the_kind text collate "C";
    the_max integer;
    wanted text[];
    budget integer := 3000;
    unblocked integer;
begin
    select (select min(id) from handover.freed), (select min(unblock_us) from handover.start_turns) <= now_us into first_id, has_turns;
    if first_id is null and has_turns is not true then
        return false;
    end if;
    perform handover.lock_limits();
    with taken as (
        delete from handover.freed
        where id between first_id and (select max(id) from (select id from handover.freed where id >= first_id order by id limit 200000) batch)
        returning id, limit_key
    )
    select array_agg(limit_key order by first), sum(count) into keys, marks
    from (select limit_key, min(id) as first, count(*) from taken group by 1) by_key;
    delete from handover.start_turns s
    where s.key = any (keys) and not exists (select from handover.controls where topic = 'rate' and name = s.key);
    if has_turns then
        with due as (update handover.start_turns s set unblock_us = null where unblock_us <= now_us returning s.key)
        select array_agg(due.key) || keys into keys from due;
    end if;
    foreach key in array coalesce(keys, '{}') loop
        if budget <= 0 then
            left_over := left_over || key::text;
            continue;
        end if;
        budget := budget - 1;
        allowed := handover.allowed_starts(key);
        if allowed.starts = 0 then
            -- The rate may have changed since the last start.
            update handover.start_turns s set unblock_us = allowed.turn_us
            where s.key = this.key and unblock_us is distinct from allowed.turn_us;
            continue;
        end if;
        started := null;
        the_kind := '';
        the_max := 0;
        -- Each kind and limit has its own line: no node may have room for one kind, and a lower
        -- limit may still be full.
        loop
            select kind, limit_max into the_kind, the_max from handover.tasks
            where stage in ('blocked', 'ready') and limit_key = key and (kind, limit_max) > (the_kind, the_max)
            order by kind, limit_max limit 1;
            exit when not found;
            if the_max < handover.no_limit() then
                started := coalesce(started, handover.started_with(key));
                continue when started >= the_max;
            end if;
            wanted := array(
                select name from (
                    select name, stage from handover.tasks
                    where stage in ('blocked', 'ready') and limit_key = key and kind = the_kind and limit_max = the_max
                    order by priority desc, number limit least(the_max - started, allowed.starts, 500)
                ) head where stage = 'blocked');
            continue when wanted = '{}';
            update handover.tasks set stage = 'ready' where name = any (array(
                select name from (
                    select name, stage from handover.tasks where name = any (wanted) limit 500 for no key update skip locked
                ) locked where stage = 'blocked'));
            get diagnostics unblocked = row_count;
            budget := budget - unblocked;
            -- A transaction that has locked a row may still roll back.
            if unblocked < cardinality(wanted) then
                left_over := left_over || key::text;
            end if;
        end loop;
    end loop;
    insert into handover.freed (limit_key) select unnest(left_over);
    return budget <= 0 or coalesce(marks, 0) = 200000;
end $$;

-- Blocks the ready runs, among the first of a kind, whose key allows no start. Returns their number.
create function handover.block(a_kind text) returns integer language plpgsql as $$
declare
    blocked integer;
begin
    update handover.tasks set stage = 'blocked' where name = any (array(
        with head as materialized (
            select name, limit_key, limit_max from handover.tasks where stage = 'ready' and kind = a_kind
            order by priority desc, number limit 1000
        ), counts as materialized (
            select limit_key, case when (handover.allowed_starts(limit_key)).starts = 0 then handover.no_limit()
                when lowest < handover.no_limit() then handover.started_with(limit_key) end as started
            from (select limit_key, min(limit_max) as lowest from head where limit_key is not null group by 1) keys
        )
        select locked.name from head join counts using (limit_key), lateral (
            select name, stage from handover.tasks where name = head.name and head.limit_max <= counts.started
            limit 1 for no key update skip locked
        ) locked where locked.stage = 'ready'));
    get diagnostics blocked = row_count;
    return blocked;
end $$;

-- Makes `me` the keeper of waiting runs. For a kind with an entry in `floors`, the search begins at
-- that number, and covers only the priority in `priorities`: see poll_2.
create function handover.take(
    me text, room integer, kinds text[], rooms integer[], takes_large boolean, priorities integer[], floors bigint[],
    out names text[], out has_more boolean
) language plpgsql as $$
declare
    next record;
    chosen text[];
    chosen_keys text[];
    -- The number of started runs for each key, with the chosen runs.
    counts jsonb := '{}';
    started bigint;
    has_controls boolean;
    has_turn boolean;
    may_start boolean;
    has_used_turns boolean := false;
    -- The keys that may have more free slots than ready runs.
    refills text[];
    full_kind text;
    full_kinds integer := cardinality(array_positions(rooms, 0));
    budget integer := 5000;
begin
    names := '{}';
    loop
        chosen := '{}';
        chosen_keys := '{}';
        full_kind := null;
        for next in
            select c.*, k.at from unnest(kinds, rooms, priorities, floors) with ordinality k (kind, free, priority, floor, at),
                lateral (
                    select * from (
                        select name, priority, number, limit_key, limit_max from handover.tasks t
                        where k.floor is null and t.stage = 'ready' and t.kind = k.kind and (takes_large or not is_large)
                        order by priority desc, number limit least(k.free, room) for no key update skip locked
                    ) from_head
                    union all
                    select * from (
                        select name, priority, number, limit_key, limit_max from handover.tasks t
                        where k.floor is not null and t.stage = 'ready' and t.kind = k.kind and t.priority = k.priority and t.number >= k.floor
                        order by number limit least(k.free, room) for no key update skip locked
                    ) from_floor
                ) c
            order by c.priority desc, c.number limit room
        loop
            if next.limit_key is not null then
                if has_controls is null then
                    perform handover.lock_limits();
                    has_controls := exists (select from handover.controls where topic in ('paused_key', 'rate'));
                end if;
                started := (counts->>next.limit_key)::bigint;
                if started is null and next.limit_max < handover.no_limit() then
                    started := handover.started_with(next.limit_key) + cardinality(array_positions(chosen_keys, next.limit_key));
                end if;
                may_start := coalesce(started < next.limit_max, true);
                has_turn := case when may_start and has_controls then handover.take_turn(next.limit_key) end;
                may_start := coalesce(has_turn, may_start);
                if started is not null then
                    counts := counts || jsonb_build_object(next.limit_key, started + may_start::integer);
                end if;
                if not may_start then
                    update handover.tasks set stage = 'blocked' where name = next.name;
                    -- The next run of this kind may come before the rest of this list.
                    full_kind := kinds[next.at];
                    exit;
                elsif has_turn then
                    has_used_turns := true;
                elsif next.limit_max > 500 then
                    refills := refills || next.limit_key::text;
                end if;
                chosen_keys := chosen_keys || next.limit_key::text;
            end if;
            chosen := chosen || next.name::text;
            rooms[next.at] := rooms[next.at] - 1;
        end loop;
        if chosen <> '{}' then
            update handover.tasks set stage = 'started', keeper = me where name = any (chosen);
            names := names || chosen;
            room := room - cardinality(chosen);
        end if;
        exit when full_kind is null;
        budget := budget - 250 - handover.block(full_kind);
        exit when budget <= 0;
    end loop;
    if refills is not null then
        insert into handover.freed (limit_key) select distinct unnest(refills);
    end if;
    -- Concurrent polls may have found no ready run, and this node may be too full to continue.
    if cardinality(refills) >= 100 or (has_used_turns and (room = 0 or cardinality(array_positions(rooms, 0)) > full_kinds)) then
        perform handover.notify();
    end if;
    has_more := budget <= 0;
end $$;

-- A call of version 1's poll_1 that waited for this migration still calls this.
create or replace function handover.take_1(me text, room integer, kinds text[], rooms integer[], out names text[], out has_more boolean)
language sql as $$
    select * from handover.take(me, room, kinds, rooms, false, null, null)
$$;

-- Enqueues a name's follow-up if its run has ended. Returns false if a row is locked.
create function handover.promote(a_name text) returns boolean language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    next handover.follow_ups;
begin
    -- An end that has not committed may have missed the follow-up, so it must be waited for.
    select run, delete_after is not null as has_ended into t from handover.tasks where name = a_name for no key update skip locked;
    if not found and exists (select from handover.tasks where name = a_name) then
        return false;
    elsif not t.has_ended then
        return true;
    end if;
    select * into next from handover.follow_ups where name = a_name for update skip locked;
    if not found then
        return not exists (select from handover.follow_ups where name = a_name);
    end if;
    begin
        next.run := coalesce(handover.run_after(t.run, next.run), next.run);
        delete from handover.follow_ups where name = a_name and handover.insert_run(next, null, t.run, true);
        return found;
    exception when lock_not_available then
        return false;
    end;
end $$;

-- Returns whether more chores can be done at once.
create function handover.do_chores() returns boolean language plpgsql as $$
declare
    chore handover.chores;
    cascaded record;
    is_done boolean;
    budget integer := 5000;
begin
    for chore in
        select * from handover.chores where id <= (select max(id) from handover.chores) order by id limit 250 for update skip locked
    loop
        if chore.what = 'cancel' then
            cascaded := handover.cancel_descendants(chore.name, chore.run, chore.retention, budget);
            is_done := cascaded.is_done;
            budget := budget - cascaded.ended;
        else
            is_done := handover.promote(chore.name);
        end if;
        if is_done then
            delete from handover.chores where id = chore.id;
            budget := budget - 20;
        else
            -- To the end of the line, so that locked rows delay no other chore.
            update handover.chores set id = default where id = chore.id;
        end if;
        exit when budget <= 0;
    end loop;
    return budget <= 0;
end $$;

-- Deletes rows whose retention has expired. A child that its parent may still ask for is checked
-- again after a quarter of the parent's age, between a minute and a day.
create function handover.delete_expired() returns void language plpgsql as $$
declare
    names text[] := array(
        select name from handover.tasks where delete_after <= now() order by delete_after limit 10000 for update skip locked);
    needed text[];
    delays interval[];
begin
    delete from handover.notices where made_at < now() - interval '10 minutes' and ctid = any (array(
        select ctid from handover.notices where made_at < now() - interval '10 minutes' limit 10000 for update skip locked));
    if names = '{}' then
        return;
    end if;
    select array_agg(child), array_agg(greatest(interval '1 minute', least(interval '1 day',
        (now() - to_timestamp(('x' || left(replace(parent.run::text, '-', ''), 12))::bit(48)::bigint / 1000)) / 4)))
    into needed, delays
    from unnest(names) child, handover.parent_of(child) family,
        lateral (select run, stage from handover.tasks where name = family[1] collate "C" limit 1) parent
    where handover.tag(parent.run) = family[3] and parent.stage not in ('finished', 'cancelled');
    for at in 1 .. coalesce(cardinality(needed), 0) loop
        update handover.tasks set delete_after = now() + delays[at] where name = needed[at];
    end loop;
    names := array(select unnest(names) except select unnest(needed));
    delete from handover.tasks where name = any (names);
    delete from handover.signals where name = any (names);
end $$;

-- Counts a heartbeat, and lists the heartbeats of all sessions and keepers.
create function handover.beat(me text, version integer) returns table (session_ text, beat_ bigint) language plpgsql as $$
declare
    s record;
    low text collate "C" := '';
begin
    insert into handover.sessions as own (session, beat, beat_at, polled_1_at) values (me, 1, now(), case when version = 1 then now() end)
    on conflict (session) do update set beat = own.beat + 1, beat_at = now(), polled_1_at = excluded.polled_1_at;
    -- Keepers without a heartbeat are searched between the sessions. That skips the sessions' own
    -- index entries, which pile up while an old snapshot prevents vacuum.
    for s in select session, beat from handover.sessions union all select null, null order by 1 loop
        loop
            if s.session is null then
                select min(keeper) into session_ from handover.tasks where stage = 'started' and wake_at is null and keeper > low;
            else
                select min(keeper) into session_ from handover.tasks
                where stage = 'started' and wake_at is null and keeper > low and keeper < s.session;
            end if;
            exit when session_ is null;
            low := session_;
            beat_ := 0;
            return next;
        end loop;
        exit when s.session is null;
        low := s.session;
        session_ := s.session;
        beat_ := s.beat;
        return next;
    end loop;
end $$;

-- Serves a poll of a node that knows this version of the schema. The rows, by `what`:
--   'generation'  number_
--   'controls'    number_ is the version of the controls
--   'beat'        text_ is the session, number_ its counter
--   'cancelled'   text_ is the name, with run_
--   'signalled'   text_ is the name
--   'next'        number_ is the milliseconds until the next poll
--   'skipped'     number_ is the dead index entries that the search for ready runs has read
--   'run'         text_ is the name, number_ its place in the queue, with all other columns
-- While an old snapshot prevents vacuum, every started run leaves a dead entry at the head of the
-- queue. A node that has read many of them passes `priorities` and `floors` for a while, to continue
-- where it stopped.
create function handover.poll_2(
    me text, beats boolean, evict text[], again boolean, room integer, kinds text[], rooms integer[],
    priorities integer[], floors bigint[], version integer default 2, seen bigint default 0
) returns table (
    what text, text_ text, number_ bigint, run_ uuid, kind_ text, args_ bytea, json_ text, nodes_ bytea, priority_ integer, retried_ boolean,
    key_ text, waited_ms_ bigint
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    generation bigint;
    names text[] := '{}';
    had_room boolean := room > 0;
    resumed record;
    resumed_count integer;
    paused_kinds text[];
    taken record;
    promoted integer;
    has_chores boolean;
    has_notices boolean;
    has_signals boolean;
    delivered record;
    first_later timestamptz;
    has_more boolean := false;
    next_ms bigint := handover.until_skipped_work();
    entries bigint;
begin
    -- Nothing here has to outlast a crash, and the next claim flushes it anyway.
    perform set_config('synchronous_commit', 'off', true);
    generation := handover.checked_generation(seen);
    what := 'generation';
    number_ := generation;
    return next;
    -- One statement finds the usual case, in which there is none of this to do.
    select (select min(id) from handover.chores) is not null, exists (select from handover.notices where keeper = me),
        (select min(id) from handover.signalled) is not null, (select controls_version from handover.meta),
        array(select name from handover.controls where topic = 'paused_kind')
    into has_chores, has_notices, has_signals, number_, paused_kinds;
    what := 'controls';
    return next;
    if has_chores then
        has_more := handover.do_chores();
    end if;
    if beats then
        what := 'beat';
        for text_, number_ in select * from handover.beat(me, version) loop
            return next;
        end loop;
        perform handover.delete_expired();
    end if;
    if evict <> '{}' then
        delete from handover.sessions
        where session in (select session from handover.sessions where session = any (evict) for update skip locked);
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks where stage = 'started' and wake_at is null and keeper = any (evict)
            for no key update skip locked));
    end if;
    if again then
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks
            where stage = 'started' and wake_at is null and keeper = me and not (held and epoch >> 40 = generation)
            for no key update skip locked));
    end if;
    -- A chore may have left a notice.
    if has_notices or has_chores then
        what := 'cancelled';
        for text_, run_ in
            delete from handover.notices where keeper = me and ctid = any (array(
                select ctid from handover.notices where keeper = me for update skip locked))
            returning name, run
        loop
            return next;
        end loop;
    end if;
    if has_signals then
        what := 'signalled';
        delivered := handover.deliver_signals(me, kinds);
        next_ms := least(next_ms, delivered.next_ms);
        foreach text_ in array coalesce(delivered.names, '{}') loop
            return next;
        end loop;
    end if;

    what := 'woken';
    if version > 1 and 0 = any (rooms) then
        -- Sleepers wait for a slot on a full node, because its tasks may never end. 64 is MAX_WOKEN.
        for text_ in
            select c.name from unnest(kinds, rooms) k (kind, free), lateral (
                select name from handover.tasks t where wake_at <= now() and t.kind = k.kind
                order by wake_at limit 64 for no key update skip locked
            ) c where k.free = 0 and k.kind <> all (paused_kinds)
        loop
            names := names || text_;
            return next;
        end loop;
    end if;
    if room > 0 then
        -- Runs whose nodes are gone come first, and then the sleepers that are due.
        for resumed in
            select c.name, c.wake_at, k.at from unnest(kinds, rooms) with ordinality k (kind, free, at), lateral (
                select * from (
                    select name, wake_at from handover.tasks t
                    where stage = 'started' and wake_at is null and keeper is null and t.kind = k.kind and (version > 1 or not is_large)
                    limit least(k.free, room) for no key update skip locked
                ) orphans
                union all
                select * from (
                    select name, wake_at from handover.tasks t where wake_at <= now() and t.kind = k.kind and (version > 1 or not is_large)
                        and k.kind <> all (paused_kinds)
                    order by wake_at limit least(k.free, room) for no key update skip locked
                ) sleepers
                limit least(k.free, room)
            ) c order by c.wake_at nulls first limit room
        loop
            names := names || resumed.name::text;
            rooms[resumed.at] := rooms[resumed.at] - 1;
            room := room - 1;
            if resumed.wake_at is not null then
                text_ := resumed.name;
                return next;
            end if;
        end loop;
    end if;
    resumed_count := cardinality(names);
    if names <> '{}' then
        update handover.tasks set keeper = me, wake_at = null where name = any (names);
    end if;
    if had_room or version > 1 then
        select least(next_ms, ceil(date_part('epoch', min(first.wake_at) - clock_timestamp()) * 1000)),
            (select min(not_before) from handover.tasks where stage = 'later')
        into next_ms, first_later
        from unnest(kinds) k, lateral (
            select wake_at from handover.tasks where kind = k and wake_at > now() order by wake_at limit 1) first
        where k <> all (paused_kinds);
    end if;
    if had_room then
        if first_later <= now() then
            with due as (
                update handover.tasks set stage = handover.waiting_stage(null, limit_key) where name = any (array(
                    select name from handover.tasks where stage = 'later' and not_before <= now() order by not_before limit 2000
                    for no key update skip locked))
                returning limit_key
            ), freed as (
                insert into handover.freed (limit_key) select distinct limit_key from due where limit_key is not null
            )
            select count(*) into promoted from due;
            first_later := (select min(not_before) from handover.tasks where stage = 'later');
        end if;
        -- A run that is overdue and was not promoted is locked by a transaction, which may stay open for long.
        next_ms := least(next_ms, case when promoted < 2000 and first_later <= now() then 1000
            else ceil(date_part('epoch', first_later - clock_timestamp()) * 1000) end);
    end if;
    if room > 0 or beats then
        has_more := handover.unblock() or has_more;
    end if;
    if room > 0 then
        for at in 1 .. cardinality(kinds) loop
            if kinds[at] = any (paused_kinds) then
                rooms[at] := 0;
            end if;
        end loop;
        entries := pg_stat_get_xact_tuples_returned('handover.tasks_ready'::regclass)
            - pg_stat_get_xact_tuples_fetched('handover.tasks_ready'::regclass);
        taken := handover.take(me, room, kinds, rooms, version > 1, priorities, floors);
        names := names || taken.names;
        has_more := has_more or taken.has_more;
        next_ms := least(next_ms, ((select min(unblock_us) from handover.start_turns) - handover.now_us()) / 1000 + 1);
        what := 'skipped';
        number_ := pg_stat_get_xact_tuples_returned('handover.tasks_ready'::regclass)
            - pg_stat_get_xact_tuples_fetched('handover.tasks_ready'::regclass) - entries;
        return next;
    end if;
    if has_more or next_ms is not null then
        what := 'next';
        number_ := case when has_more then 0 else greatest(0, next_ms) end;
        return next;
    end if;
    return query
    select 'run', t.name collate "default", case when t.owner is null then t.number end, t.run, t.kind collate "default",
        case when not t.is_large then t.args end, case when not t.is_large then t.args_json::text end, t.nodes, t.priority, t.retried,
        t.limit_key collate "default",
        case when n.at > resumed_count then greatest(0, handover.unix_ms(clock_timestamp()) - handover.due_ms(t.queued_ms, t.run, t.not_before)) end
    from unnest(names) with ordinality n (name, at),
        lateral (select * from handover.tasks t where t.name = n.name collate "C" limit 1) t
    order by n.at;
end $$;

create or replace function handover.poll_1(me text, beats boolean, evict text[], again boolean, room integer, kinds text[], rooms integer[])
returns table (what text, text_ text, number_ bigint, run_ uuid, kind_ text, args_ bytea, json_ text, nodes_ bytea)
language plpgsql as $$
begin
    return query
    select p.what, p.text_, p.number_, p.run_, p.kind_, p.args_, p.json_, p.nodes_
    from handover.poll_2(me, beats, evict, again, room, kinds, rooms, null, null, 1) p
    where p.what in ('generation', 'beat', 'next', 'run');
end $$;

---------------------------------------------------------------------------------------------------
-- Listings and counts

-- The state under which a run is listed and counted, or null for a run that a node keeps.
create function handover.state_of(stage text, paused boolean, quarantine text, keeper text) returns text language sql immutable as $$
    select case
        when stage in ('finished', 'failed', 'cancelled') then stage
        when stage <> 'started' then 'waiting'
        when quarantine is not null then 'quarantined'
        when paused then 'paused'
        when keeper is null then 'waiting'
    end
$$;

create function handover.is_sleeping(stage text, paused boolean, not_before timestamptz, wake_at timestamptz)
returns boolean language sql stable as $$
    select coalesce(case when stage = 'later' then not_before when not paused then wake_at end > now(), false)
$$;

-- The time from which a run that has not started is due.
create function handover.due_ms(queued_ms bigint, run uuid, not_before timestamptz) returns bigint language sql stable as $$
    select greatest(handover.time_ms(queued_ms, run), handover.unix_ms(not_before))
$$;

-- The values of the first three columns of the indexes for listings that may have runs.
-- It costs one look into an index for each stage and kind.
create function handover.task_groups(stages text[]) returns table (stage text, kind text, is_attached boolean)
language plpgsql stable rows 20 set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_sort = off set jit = off as $$
begin
    foreach stage in array stages loop
        kind := '';
        loop
            select t.kind into kind from handover.tasks t
            where handover.listed_stage(t.stage, paused, quarantine, keeper) = task_groups.stage and t.kind > task_groups.kind
            order by t.kind limit 1;
            exit when not found;
            foreach is_attached in array array[false, true] loop
                return next;
            end loop;
        end loop;
    end loop;
end $$;

-- Counts the runs of one listed stage. Returns null if there are more than `most`.
create function handover.count_stage(a_stage text, most bigint) returns jsonb language plpgsql stable as $$
declare
    is_queued boolean := a_stage in ('later', 'blocked', 'ready');
begin
    return (
        select case when sum(runs) > most then null else coalesce(jsonb_agg(c), '[]') end from (
            select kind, handover.is_attached(name) as is_attached, count(*) as runs, count(*) filter (where sleeps) as sleeping,
                count(*) filter (where is_queued and not sleeps and limit_key is not null and (
                    (a_stage = 'blocked' and limit_max < handover.no_limit())
                    or limit_key in (select name from handover.controls where topic in ('paused_key', 'rate')))) as blocked,
                min(due_ms) filter (where not sleeps) as due_since_ms
            from (
                select name, kind, limit_key, limit_max,
                    a_stage in ('later', 'started') and handover.is_sleeping(stage, paused, not_before, wake_at) as sleeps,
                    case when is_queued then handover.due_ms(queued_ms, run, not_before)
                        when a_stage = 'started' then handover.unix_ms(wake_at) end as due_ms
                from handover.tasks where handover.listed_stage(stage, paused, quarantine, keeper) = a_stage limit most + 1
            ) t group by 1, 2
        ) c);
end $$;

-- A stage with at most this number of runs is counted for every caller.
create function handover.few_runs(stage text) returns bigint language sql immutable as $$
    select case when stage in ('failed', 'paused', 'quarantined') then 10000 else 2000 end::bigint
$$;

-- Renews the shared counts of a stage if they have expired. A stage is counted during 2 % of the
-- time at most, or 5 % if its counts would be over a minute old.
create function handover.recount(a_stage text, is_forced boolean) returns void language plpgsql
set plan_cache_mode = force_custom_plan set enable_seqscan = on set enable_bitmapscan = on set enable_indexscan = off set jit = off as $$
declare
    began timestamptz;
    took interval;
    fresh jsonb;
begin
    -- The cached counts need not wait for a standby.
    perform set_config('synchronous_commit', 'off', true);
    if is_forced or not exists (select from handover.counted where stage = a_stage) then
        perform pg_advisory_xact_lock(1751215718, hashtext('handover.' || a_stage));
    elsif not pg_try_advisory_xact_lock(1751215718, hashtext('handover.' || a_stage)) then
        return;
    end if;
    began := clock_timestamp();
    if not is_forced and exists (select from handover.counted where stage = a_stage and expires_at > began) then
        return;
    end if;
    if a_stage = 'finished' then
        -- These are most of the rows. A sequential scan is faster, and does not displace the cache.
        select coalesce(jsonb_agg(c), '[]') into fresh from (
            select kind, handover.is_attached(name) as is_attached, count(*) as runs, 0 as sleeping, 0 as blocked
            from handover.tasks where stage = 'finished' group by 1, 2) c;
    else
        fresh := handover.count_stage(a_stage, null);
    end if;
    took := clock_timestamp() - began;
    delete from handover.counted where stage = a_stage;
    insert into handover.counted
    select a_stage, clock_timestamp() + greatest('1 second', took * 20, least(took * 50, '1 minute')), fresh
    where (select sum(runs) from jsonb_to_recordset(fresh) c (runs bigint)) > handover.few_runs(a_stage);
end $$;

-- Counts the runs of each group. A small table and a stage with few runs are counted exactly. Other
-- stages have shared counts, which the caller renews with handover.recount if they have expired.
create function handover.counts(stages text[] default '{later,blocked,ready,started,paused,quarantined,failed,cancelled,finished}')
returns table (
    stage text, has_expired boolean, kind text, is_attached boolean, runs bigint, sleeping bigint, blocked bigint, due_since_ms bigint
) language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
declare
    is_small boolean := pg_relation_size('handover.tasks') < 4 << 20;
    the_stage text;
    last handover.counted;
begin
    foreach the_stage in array stages loop
        select * into last from handover.counted c where c.stage = the_stage and not is_small;
        if not found then
            last.counts := handover.count_stage(the_stage, case when not is_small then handover.few_runs(the_stage) end);
        end if;
        if last.counts is null then
            perform handover.recount(the_stage, false);
            last.counts := coalesce((select c.counts from handover.counted c where c.stage = the_stage), handover.count_stage(the_stage, null));
        end if;
        return query
        select the_stage, coalesce(last.expires_at <= now(), false), c.* from jsonb_to_recordset(last.counts)
            c (kind text, is_attached boolean, runs bigint, sleeping bigint, blocked bigint, due_since_ms bigint);
    end loop;
end $$;

-- Adds a JSON array of `Sample`, and deletes the samples that are over 25 hours old.
create function handover.add_samples(added jsonb) returns void language plpgsql as $$
declare
    oldest bigint := handover.unix_ms(now()) / 60000 - 25 * 60;
begin
    perform set_config('synchronous_commit', 'off', true);
    -- All nodes lock the rows in the same order.
    insert into handover.samples as s
    select n.* from jsonb_array_elements(added) it, jsonb_populate_record(null::handover.samples, it || (it->'stats')) n
    where n.minute >= oldest order by n.minute, n.kind
    on conflict (minute, kind) do update
    set started = s.started + excluded.started, wait_sum_ms = s.wait_sum_ms + excluded.wait_sum_ms,
        wait_max_ms = greatest(s.wait_max_ms, excluded.wait_max_ms), finished = s.finished + excluded.finished,
        failed = s.failed + excluded.failed, failed_attempts = s.failed_attempts + excluded.failed_attempts,
        backlog = greatest(s.backlog, excluded.backlog);
    delete from handover.samples where minute < oldest and ctid = any (array(
        select ctid from handover.samples where minute < oldest limit 10000 for update skip locked));
end $$;

update handover.meta set version = 2;
