-- Version 3 of the schema. Nodes that know only version 1 or 2 keep working. Apply this file in one transaction.
-- Nothing here reads or rewrites a table, so the locks are brief whatever the tables' sizes.

do $$
declare
    patience text := current_setting('lock_timeout');
    tables constant regclass[] := array['handover.meta', 'handover.sessions', 'handover.tasks', 'handover.notices',
        'handover.signalled', 'handover.signals'];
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

-- See functions/forwarding.sql.
alter table handover.signals
    -- The run that a forwarded signal starts.
    add next_kind text,
    add next_args bytea,
    add next_json jsonb,
    add for_run uuid,
    add has_started boolean not null default false,
    -- The session and lease of a holder whose last step has read the signal. That holder's end consumes it.
    add read_by text,
    -- A poll has counted the signal as unread.
    add is_reported boolean not null default false;
-- Set if the row reports the end of a run of this kind, and no new signal.
alter table handover.signalled add ended_kind text;

alter table handover.tasks
    -- The last command: 'pause', 'cancel', or a 'resume' that no claim has followed yet.
    add command text,
    -- The version of the last command, in Unix microseconds. A command with a lower version changes nothing.
    add command_version bigint;
-- The last commands, for operators: see handover.with_command.
alter table handover.tasks add commands jsonb;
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

-- The last heartbeat of a node that knows at most version 2.
alter table handover.sessions add polled_2_at timestamptz;

-- The large checkpoints of runs whose `state` is empty: see functions/deltas.sql.
create table handover.deltas (
    name text collate "C",
    number integer,
    -- The fingerprint and the length of the whole checkpoint.
    id uuid not null,
    size integer not null,
    -- The pieces and the bytes that were received for this row and all earlier ones.
    pieces integer not null,
    weight bigint not null,
    starts bigint[] not null,
    sources bigint[] not null,
    bytes bytea not null,
    primary key (name, number)
) with (toast_tuple_target = 8160, autovacuum_vacuum_scale_factor = 0.05);
alter table handover.deltas alter bytes set storage external;

-- The result of handover.find_task. `at` is the row's ctid.
create type handover.found_task as (
    at tid, run uuid, kind text, stage text, owner text, has_ended boolean, is_cancelling boolean, has_open_fence boolean,
    has_undo boolean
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
-- How far the run's checkpoint is with undoing its work: 'pending', 'begun' or 'done'. See undo.sql.
alter table handover.tasks add undo text;
-- The length of the run's ended pauses, which its time limit does not count.
alter table handover.tasks add paused_ms bigint;
-- A poll made the run's first claim, which has the lease 0.
alter table handover.tasks add was_claimed_by_poll boolean not null default false;
-- The Unix milliseconds at which the generation began, if that is known.
alter table handover.meta add generation_ms bigint;

---------------------------------------------------------------------------------------------------
-- New and changed functions, copied from the folder `functions`

-- Takes pieces whose base is row `base`, and makes them independent of all rows above `lowest`.
-- Returns nulls if a row is missing or damaged.
create or replace function handover.resolve_pieces(a_name text, base integer, lowest integer, inout the_starts bigint[], inout the_sources bigint[])
language plpgsql stable as $$
begin
    while base > lowest and the_starts is not null loop
        select array_agg(p.start order by p.start) || the_starts[cardinality(the_starts):], array_agg(p.source order by p.start)
        into the_starts, the_sources
        -- The concatenation reads each array from its TOAST table once, and not for each piece.
        from (select starts || '{}' as starts, sources || '{}' as sources from handover.deltas where name = a_name and number = base offset 0) b,
            unnest(the_starts, the_starts[2:], the_sources) w (start, stop, source),
            lateral (
                select w.start, w.source where w.source >> 32 > 0
                union all
                select w.start + greatest(b.starts[i] - w.source, 0), b.sources[i] + greatest(w.source - b.starts[i], 0)
                from generate_series(width_bucket(w.source, b.starts), width_bucket(w.source + w.stop - w.start - 1, b.starts)) i
                where w.source >> 32 = 0
            ) p
        having count(*) > 0;
        base := case when base = 0 then -1 else base & (base - 1) end;
    end loop;
exception when data_exception then
    the_starts := null;
    the_sources := null;
end $$;

-- The first `len` bytes of the checkpoint in a run's rows, or all of it. Damaged rows give bytes that
-- fail the checkpoint's checksum, and neither a null, which would restart the run, nor an error,
-- which would fail the other requests of the batch.
create or replace function handover.assemble_state(a_name text, len integer) returns bytea
language plpgsql stable set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    return coalesce((
        select string_agg(piece, '') from (
            select (select substring(bytes from (p.source & 4294967295)::integer + 1 for (p.stop - p.start)::integer)
                from handover.deltas where name = a_name and number = (p.source >> 32)::integer - 1) as piece
            from (select number, size from handover.deltas where name = a_name order by number desc limit 1) newest,
                handover.resolve_pieces(a_name, newest.number, -1, array[0, least(len, newest.size)]::bigint[], '{0}') r,
                unnest(r.the_starts, r.the_starts[2:], r.the_sources) p (start, stop, source)
            order by p.start
        ) pieces
    ), '');
exception when data_exception then
    return '';
end $$;

-- The checkpoint of a row of handover.tasks with this name and state, or its first `len` bytes.
create or replace function handover.whole_state(a_name text, a_state bytea, len integer default null) returns bytea language sql stable as $$
    select case when octet_length(a_state) = 0 then handover.assemble_state(a_name, len)
        when len is null then a_state else substring(a_state for len) end
$$;

-- Stores the checkpoint of a locked run. `delta` has the fields `id`, `starts` and `sources`, in which
-- `literals` stand for row 0, and `base`, the id of the checkpoint before, unless it is whole. Returns the
-- value for the column `state`, or null if the node must send the checkpoint whole.
create or replace function handover.store_delta(a_name text, delta jsonb, literals bytea) returns bytea language plpgsql as $$
declare
    the_starts bigint[] := (delta->>'starts')::bigint[];
    the_sources bigint[] := (delta->>'sources')::bigint[];
    the_size integer := the_starts[cardinality(the_starts)];
    the_number integer := 0;
    the_pieces integer := cardinality(the_sources);
    the_weight bigint := octet_length(literals) + 32 * the_pieces + 128;
begin
    -- Version 2 reads the column itself when it shows a task.
    if handover.older_session() is not null then
        return case when not delta ? 'base' then literals end;
    elsif not delta ? 'base' then
        delete from handover.deltas where name = a_name;
    else
        select number + 1, pieces + the_pieces, weight + the_weight into the_number, the_pieces, the_weight
        from (select number, id, pieces, weight from handover.deltas where name = a_name order by number desc limit 1) newest
        where id = (delta->>'base')::uuid;
        -- These bounds keep the rows' size and a reader's work in proportion to the checkpoint. Without
        -- the constant, a small checkpoint would be rewritten after every few deltas.
        if not found or the_weight > 3::bigint * the_size + 32768 or the_pieces > 65536 then
            return null;
        end if;
        the_sources := array(select source + (source >> 32) * (the_number::bigint << 32) from unnest(the_sources) source);
        select r.the_starts, r.the_sources into the_starts, the_sources
        from handover.resolve_pieces(a_name, the_number - 1, the_number & (the_number - 1), the_starts, the_sources) r;
        if the_starts is null then
            return null;
        end if;
    end if;
    insert into handover.deltas (name, number, id, size, pieces, weight, starts, sources, bytes)
    values (a_name, the_number, (delta->>'id')::uuid, the_size, the_pieces, the_weight, the_starts, the_sources, literals);
    return '';
end $$;

-- Runs when a state is replaced or deleted, by any function of any version or by hand.
create or replace function handover.drop_deltas() returns trigger language plpgsql set enable_seqscan = off set jit = off as $$
begin
    if tg_op = 'TRUNCATE' then
        delete from handover.deltas;
    else
        delete from handover.deltas where name = old.name;
    end if;
    return null;
end $$;

-- Makes failed runs wait again. The caller has locked them.
create or replace function handover.retry_runs(names text[]) returns void language plpgsql as $$
begin
    with queued as (
        update handover.tasks
        set stage = handover.waiting_stage(null, limit_key), not_before = null, error = null, delete_after = null,
            command_version = handover.next_version(command_version, 'resume'),
            commands = handover.with_command(commands, 'retry'),
            retried = true, lease = null, paused = false, deaths = 0, queued_ms = default, ended_ms = null
        where name = any (names) returning limit_key
    )
    insert into handover.freed (limit_key) select distinct limit_key from queued where limit_key is not null;
    perform handover.notify();
end $$;

-- Sets a pause or a rate, or removes it if the value is null. The limit is Controls::MAX.
create or replace function handover.control(a_topic text, a_name text, a_value text, a_interval_us bigint, seen bigint)
returns void language plpgsql as $$
begin
    perform handover.begin_command(seen);
    -- The row's lock also keeps the limit exact.
    update handover.meta set controls_version = ('x' || right(gen_random_uuid()::text, 12))::bit(48)::bigint;
    -- The last 1000 ended pauses stay, for the time limits of runs. Their value is the time of their end.
    insert into handover.controls (topic, name, value, since_ms)
    select format('ended/%s/%s', topic, since_ms), name, handover.unix_ms(clock_timestamp())::text, since_ms
    from handover.controls where topic = a_topic and name = a_name and topic <> 'rate'
    on conflict (topic, name) do update set value = excluded.value;
    delete from handover.controls where (topic, name) in (
        select topic, name from handover.controls where topic like 'ended/%' order by value::bigint desc offset 1000);
    delete from handover.controls where topic = a_topic and name = a_name;
    if a_value is not null then
        if (select count(*) from handover.controls where topic not like 'ended/%') >= 1000 then
            raise exception 'handover: the cluster has 1000 pauses and rates: remove some' using errcode = 'program_limit_exceeded';
        end if;
        insert into handover.controls values (a_topic, a_name, a_value, a_interval_us, handover.unix_ms(clock_timestamp()));
    end if;
    insert into handover.freed (limit_key) select a_name where a_topic <> 'paused_kind';
end $$;

-- Retries the failure that ended at this time, from a state that follows its last one.
create or replace function handover.retry_from(
    a_name text, a_run uuid, a_ended_ms bigint, a_seq bigint, a_state bytea, seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.begin_command(seen);
    changed := 0;
    locked := 0;
    perform from handover.tasks where name = a_name and run = a_run for no key update skip locked;
    if not found then
        select count(*) into locked from handover.tasks where name = a_name and run = a_run;
        return;
    end if;
    update handover.tasks set seq = a_seq, state = a_state
    where name = a_name and stage = 'failed' and ended_ms is not distinct from a_ended_ms and seq = a_seq - 1
        and not handover.has_cancelled_parent(a_name);
    if found then
        changed := 1;
        perform handover.retry_runs(array[a_name]);
    end if;
end $$;

-- Ends the pause of runs that the caller has locked.
create or replace function handover.resume_runs(names text[]) returns void language plpgsql as $$
begin
    with queued as (
        update handover.tasks set stage = handover.waiting_stage(not_before, limit_key), wake_at = null, paused = false
        where name = any (names) and wake_at = handover.never() returning limit_key
    )
    insert into handover.freed (limit_key) select distinct limit_key from queued where limit_key is not null;
    update handover.tasks set paused = false, quarantine = null, deaths = 0, command = nullif(command, 'pause'),
        wake_at = case when paused and wake_at > now() then now() else wake_at end
    where name = any (names);
end $$;

-- Adds a command to a row's `commands`, as `CommandLog::push` does. Each entry is its number, the
-- command and the time in Unix milliseconds.
create or replace function handover.with_command(commands jsonb, command text) returns jsonb language plpgsql as $$
begin
    if commands->-1->>1 = command and command <> 'retry' then
        return commands;
    end if;
    return case when jsonb_array_length(commands) >= 16 then commands - 0 else coalesce(commands, '[]') end
        || jsonb_build_array(jsonb_build_array(coalesce((commands->-1->>0)::bigint, 0) + 1, command, handover.unix_ms(clock_timestamp())));
end $$;

-- What stays of a cancelled flow's checkpoint, as in `envelope::remains`: all of it if the state has
-- at most 16 KiB, and otherwise its header, which has the steps. Null for other tasks.
create or replace function handover.remains(a_name text, a_state bytea) returns bytea language plpgsql stable as $$
declare
    -- Enough for the largest header and such a state.
    checkpoint constant bytea := handover.whole_state(a_name, a_state, 82000);
    -- The magic, the version, and the lengths of the header and the state.
    fixed constant bytea := substring(checkpoint for 18);
    header bytea;
begin
    if length(fixed) = 18 and substring(fixed for 8) = 'HOCP'::bytea || decode('00010000', 'hex') then
        header := substring(checkpoint for 18 + get_byte(fixed, 8) * 256 + get_byte(fixed, 9));
        -- The field's name as MessagePack.
        if position(decode('a5', 'hex') || 'trail'::bytea in header) > 0 then
            return case when substring(fixed from 11) <= int8send(16384) then checkpoint else header end;
        end if;
    end if;
    return null;
end $$;

-- Serves 'pause', which is a write of version 1, and one command other than 'sleep'.
create or replace function handover.command(generation bigint, r handover.request) returns handover.reply language plpgsql as $$
declare
    t record;
    is_held boolean;
begin
    select run, kind, stage, held, epoch, paused, listens, wake_at, output, error, delete_after, cancelling, undo into t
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
    if r.op = 'cancel' and r.more ? 'without_undo' and (t.delete_after is null or t.undo is not null) then
        perform from handover.tasks where name = r.name for update skip locked;
        if not found then
            return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
        end if;
        update handover.tasks set undo = null, commands = handover.with_command(commands, 'cancel without undo')
        where name = r.name and undo is not null;
        perform handover.cancel_run(r.name, r.run, handover.retention(r.more), null);
        return (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply;
    elsif r.op = 'pause' then
        update handover.tasks set paused = true, stays_paused = true, command = nullif(command, 'pause')
        where name = r.name and t.stage not in ('later', 'blocked', 'ready') and not is_held and t.cancelling is null;
        return (r.at, 'paused', null, null, null, null, null, null)::handover.reply;
    elsif r.op = 'retry' and t.stage = 'failed' then
        if handover.has_cancelled_parent(r.name) then
            return (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply;
        end if;
        perform handover.retry_runs(array[r.name]);
    elsif t.delete_after is not null and not (r.op = 'cancel' and t.undo is not null) then
        return (r.at, t.stage, null, t.error, null, null, null, t.output)::handover.reply;
    elsif r.more ? 'version' then
        return (r.at, handover.versioned_command(generation, r), null, t.kind, t.run, null, null, null)::handover.reply;
    elsif r.op = 'wake' and t.wake_at > clock_timestamp() and (t.listens or r.more ? 'always') and not t.paused then
        update handover.tasks set wake_at = now() where name = r.name;
        perform handover.notify();
    elsif r.op = 'mark_paused' and t.stage = 'started' and r.more ? 'quarantine' then
        update handover.tasks
        set paused = true, stays_paused = paused and (quarantine is null or stays_paused), quarantine = r.more->>'quarantine',
            crashed_revisions = handover.with_revision(crashed_revisions, revision), command = nullif(command, 'resume')
        where name = r.name;
    elsif r.op = 'mark_paused' and t.stage = 'started' and (t.cancelling is null or t.undo is null) then
        update handover.tasks set paused = true, stays_paused = true, command = nullif(command, 'resume') where name = r.name;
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
            return case when t.undo is null then (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply
                else (r.at, 'run', null, t.kind, t.run, null, null, null)::handover.reply end;
        elsif t.cancelling is null then
            perform handover.drop_follow_ups(array[r.name]);
        end if;
        update handover.tasks set cancelling = handover.retention(r.more) where name = r.name;
        perform handover.cascade(r.name, r.run, handover.retention(r.more), 50);
    end if;
    return (r.at, 'run', null, t.kind, t.run, null, null, null)::handover.reply;
end $$;

-- Applies 'cancel', 'retry', 'pause' or 'resume' to the runs that a search has found, unless they
-- have got a keeper or another state since.
create or replace function handover.apply_all(
    op text, retention interval, names text[], runs uuid[], states text[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
set enable_sort = on set enable_bitmapscan = on as $$
begin
    perform handover.begin_command(seen);
    select array_agg(s.name) filter (
            where t.run = s.run and keeper is null and handover.state_of(stage, paused, quarantine, keeper) = s.state and case op
                when 'cancel' then case when undo is null then delete_after is null else cancelling is null end
                when 'retry' then stage = 'failed' and not handover.has_cancelled_parent(s.name)
                when 'pause' then stage = 'started' and not paused and cancelling is null
                when 'resume' then stage = 'started' and paused
            end),
        count(*) filter (where t.run is null and s.run = (select run from handover.tasks where name = s.name))
    into names, locked
    from unnest(names, runs, states) s (name, run, state) left join lateral (
        select run, stage, paused, quarantine, keeper, delete_after, cancelling, undo
        from handover.tasks where name = s.name for update skip locked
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

-- Makes the record of a run unless the name has one. Without a keeper the run waits.
create or replace function handover.make_1(
    a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_nodes bytea, a_keeper text,
    a_priority integer, a_not_before timestamptz, a_key text, a_max integer, a_again boolean,
    out the_run uuid, out the_kind text
) language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    select * into the_run, the_kind from handover.create_run(
        (a_name, a_run, a_kind, a_args, a_json, a_nodes, a_priority, a_not_before, a_key, a_max), a_keeper, coalesce(a_again, false), false);
end $$;

-- Ends a record that the caller has locked.
create or replace function handover.end_1(a_name text, a_stage text, a_output bytea, a_error text, a_retention interval)
returns void language plpgsql as $$
declare
    key text;
begin
    update handover.tasks
    set stage = a_stage, output = a_output, error = a_error, dismissed = false, keeper = null, held = false,
        state = case when a_stage = 'failed' then state end, delete_after = clock_timestamp() + a_retention
    where name = a_name
    returning limit_key into key;
    if key is not null then
        insert into handover.freed (limit_key) values (key);
        perform pg_notify('handover', '');
    end if;
end $$;

-- One write of a node. It waits for no lock but that of a record that another transaction is making.
create or replace function handover.write_one_1(
    me text, generation bigint, op text, a_name text, a_run uuid, a_lease bigint, a_epoch bigint, a_seq bigint,
    a_state bytea, a_data bytea, a_nodes bytea, more jsonb,
    out answer text, out the_epoch bigint, out the_text text, out the_run uuid, out the_seq bigint, out the_state bytea,
    out the_output bytea
) language plpgsql as $$
declare
    t handover.tasks;
    -- The store cannot have forgotten a later claim than the last one that it knows.
    is_sure boolean;
    is_repeated boolean;
begin
    -- Only the stronger lock waits for fenced transactions, and keeps them out.
    if op in ('keep', 'release') then
        select * into t from handover.tasks where name = a_name for no key update skip locked;
    elsif op not in ('enqueue', 'start') then
        select * into t from handover.tasks where name = a_name for update skip locked;
    end if;
    if op in ('enqueue', 'start') or (op = 'claim' and t.run is distinct from a_run) then
        begin
            -- A user's open transaction may be making this name, and hundreds of others in this batch.
            perform set_config('lock_timeout', '1ms', true);
            select * into the_run, the_text from handover.make_1(
                a_name, a_run, more->>'kind', a_data, null, a_nodes, case when op <> 'enqueue' then me end,
                (more->>'priority')::integer, to_timestamp((more->>'not_before_ms')::float8 / 1000),
                more->>'limit_key', (more->>'limit_max')::integer, (more->>'again')::boolean);
            perform set_config('lock_timeout', '2s', true);
        exception when lock_not_available then
            answer := 'busy';
            return;
        end;
        if op <> 'claim' then
            answer := 'run';
            return;
        end if;
        select * into t from handover.tasks where name = a_name for update skip locked;
    end if;
    if t.run is distinct from a_run then
        answer := case when exists (select from handover.tasks where name = a_name and run = a_run) then 'busy' else 'other' end;
        return;
    end if;
    is_sure := coalesce(t.epoch >> 40 = generation, false);
    is_repeated := is_sure and t.owner = me and t.lease = a_lease;

    if op = 'pause' then
        update handover.tasks set paused = true, stays_paused = true
        where name = a_name and stage not in ('later', 'blocked', 'ready') and not (held and is_sure);
        answer := 'paused';
        return;
    end if;
    if t.delete_after is not null and not (op = 'claim' and t.stage = 'failed' and (more->>'revives')::boolean) then
        select t.stage, t.error, t.output into answer, the_text, the_output;
        if op = 'claim' then
            select t.seq, handover.whole_state(t.name, t.state) into the_seq, the_state;
        end if;
        return;
    end if;
    if (case
        when op = 'claim' and t.owner = me then is_sure and t.lease > a_lease
        when op = 'claim' then t.held and t.owner is distinct from more->>'over'
        when a_lease is null then is_sure and t.held and op <> 'cancelled'
        else (t.owner, t.lease) is distinct from (me, a_lease) and (is_sure or t.epoch > a_epoch)
    end) then
        select 'held', t.owner into answer, the_text;
        return;
    end if;
    if op = 'claim' and (more->>'fresh')::boolean and not is_repeated then
        t.deaths := t.deaths + (t.owner is not null and not t.paused)::integer;
        if t.paused or t.deaths >= (more->>'max_deaths')::integer then
            update handover.tasks set paused = true, deaths = 0 where name = a_name;
            answer := 'paused';
            return;
        end if;
    end if;

    if a_lease is not null then
        the_epoch := case when is_repeated then t.epoch else (generation << 40) + nextval('handover.epochs') end;
        if a_seq < t.seq then
            a_state := null;
        end if;
        -- A mere question writes nothing, nor does an end that the next statement writes.
        if not (is_repeated and t.held and a_state is null and op not in ('claim', 'release')) then
            update handover.tasks
            set stage = 'started', keeper = me, owner = me, lease = a_lease, epoch = the_epoch, held = op <> 'release',
                paused = paused and op <> 'claim', error = null, delete_after = null,
                deaths = case when op = 'release' or (a_state is not null and a_seq > seq) then 0 else t.deaths end,
                seq = case when a_state is null then seq else a_seq end, state = coalesce(a_state, state)
            where name = a_name;
        end if;
    end if;
    if op in ('finished', 'failed', 'cancelled') then
        perform handover.end_1(a_name, op, a_data, more->>'error', (more->>'retention_s')::float8 * interval '1 second');
        select op, more->>'error', a_data into answer, the_text, the_output;
    elsif op <> 'claim' or ((more->>'offer_seq')::bigint >= t.seq and (t.owner is null or more->>'offer_writer' is null
        or (more->>'offer_writer' = t.owner and (more->>'offer_lease')::bigint >= t.lease)
        or (not is_sure and (more->>'offer_lease')::bigint > t.lease))) then
        answer := 'holds';
    else
        select 'holds_from', t.seq, handover.whole_state(t.name, t.state) into answer, the_seq, the_state;
    end if;
end $$;

-- Dismisses the failures that ended at these times. A run that has failed again since is skipped.
create or replace function handover.dismiss_runs(
    names text[], runs uuid[], ends bigint[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.begin_command(seen);
    select array_agg(f.name) filter (
            where t.run = f.run and t.stage = 'failed' and t.ended_ms is not distinct from f.ended_ms and not t.dismissed and t.undo is null),
        count(*) filter (where t.run is null and f.run = (select run from handover.tasks where name = f.name collate "C"))
    into names, locked
    from unnest(names, runs, ends) f (name, run, ended_ms) left join lateral (
        select run, stage, ended_ms, dismissed, undo from handover.tasks where name = f.name collate "C" for no key update skip locked
    ) t on true;
    update handover.tasks set dismissed = true where name = any (names);
    get diagnostics changed = row_count;
end $$;

-- Inserts a run, in place of the ended run `replaced` if there is one. Without a keeper the run
-- waits. Returns false if another transaction was faster.
create or replace function handover.insert_run(
    run_ handover.follow_ups, a_keeper text, replaced uuid, is_follow_up boolean
) returns boolean language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    family text[] := handover.parent_of(run_.name);
    the_stage text := case when a_keeper is null then handover.waiting_stage(run_.not_before, run_.limit_key) else 'started' end;
    parent record;
    old_at tid;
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
        old_at := (handover.find_task(run_.name)).at;
        delete from handover.tasks where ctid = old_at and run = replaced and delete_after is not null
        returning stage, owner into old_stage, old_owner;
        if found and handover.is_serializable() then
            -- A poll deletes the signals of a run that is gone.
            insert into handover.signalled (name, run) values (run_.name, replaced);
        elsif found then
            -- The poll that reports the other signals deletes them.
            delete from handover.signals where name = run_.name and run = replaced and (is_consumed or is_reported);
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
create or replace function handover.create_run(
    run_ handover.follow_ups, a_keeper text, again boolean, follows boolean, out the_run uuid, out the_kind text
) language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    t handover.found_task;
    promised uuid;
    replaces boolean;
    awaits_undo boolean;
    is_shared boolean := false;
begin
    again := again or follows;
    -- Repeats only if another transaction changes the row meanwhile.
    loop
        t := handover.find_task(run_.name);
        the_run := t.run;
        the_kind := t.kind;
        replaces := t.has_ended and case when a_keeper is null then again and t.run <> run_.run else t.run < run_.run end;
        -- A failed run with undos is undone first: see handover.promote.
        awaits_undo := replaces and t.has_undo and a_keeper is null;
        replaces := replaces and not t.has_undo;
        -- Deleting a row would wait for its fenced transaction, or deadlock with another caller that
        -- shares its lock. So the new run becomes a follow-up.
        if t.run is null or (replaces and not ((t.has_open_fence or is_shared) and a_keeper is null)) then
            promised := null;
            if t.run is not null and a_keeper is null then
                -- The task is locked before its follow-up, as in a cancel, and a retry may have come first.
                perform from handover.tasks where ctid = t.at and run = t.run and delete_after is not null and undo is null for update;
                continue when not found;
                -- Callers already wait for the id of a follow-up that no poll has promoted yet.
                promised := handover.remove_follow_up(run_.name);
                run_.run := coalesce(handover.run_after(t.run, promised), run_.run);
            end if;
            the_run := run_.run;
            the_kind := run_.kind;
            exit when handover.insert_run(run_, a_keeper, t.run, promised is not null);
        elsif not replaces and not awaits_undo
            and (t.has_ended or t.run = run_.run or t.kind <> run_.kind or not (follows or (again and t.is_cancelling))) then
            exit;
        elsif not t.has_ended and t.stage <> 'started' and t.owner is null then
            -- The joined run must not start before the caller's changes are committed.
            if handover.is_serializable() then
                -- Postgres would record three rows that are only locked as a read of their whole page.
                update handover.tasks set has_open_fence = false where ctid = t.at;
            else
                perform from handover.tasks
                where name = run_.name and run = t.run and delete_after is null and stage <> 'started' and owner is null for share;
                -- The row is also locked if it has changed meanwhile, and is not found.
                is_shared := true;
            end if;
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
            returning run, kind into the_run, the_kind;
            -- The run may end before this transaction commits.
            insert into handover.chores (what, name) values ('follow_up', run_.name);
            exit;
        end if;
    end loop;
end $$;

-- Inserts a run that has a new name, small arguments, and neither a parent, a start time nor a key.
-- Returns false for any other run, and in a serializable transaction. PL/pgSQL prepares each
-- expression again in each transaction, so the branches of the general path cost the user's
-- transaction time even if none is taken.
create or replace function handover.insert_plain_run(a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_priority integer, a_trace text)
returns boolean language plpgsql as $$
begin
    insert into handover.tasks (name, run, kind, args, args_json, nodes, stage, priority)
    select a_name, a_run, a_kind, a_args, a_json, coalesce(handover.traced_nodes(a_trace), ''), 'ready', coalesce(a_priority, 0)
    where coalesce(octet_length(a_args), octet_length(a_json::text) * 3) <= 4096 and not handover.is_child(a_name)
        and case when current_setting('transaction_isolation') <> 'serializable'
            then not exists (select from handover.tasks where name = a_name) end
    on conflict (name) do nothing;
    return found;
end $$;

-- Creates the runs of a `Call` from Rust. Returns the first name that has a run of another kind,
-- and on a second line that kind, or null.
create or replace function handover.enqueue_many_2(request jsonb) returns text
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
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
create or replace function handover.start_checked(
    name text, kind text, args jsonb, priority integer, not_before timestamptz, limit_key text, limit_max integer,
    again boolean, follows boolean
) returns uuid language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    id uuid := handover.new_run_id();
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

-- Whether an attached child's parent was cancelled. Such a child must not be retried.
create or replace function handover.has_cancelled_parent(a_name text) returns boolean language plpgsql stable set enable_seqscan = off as $$
declare
    family text[] := handover.parent_of(a_name);
begin
    if family is null or family[2] <> '~' then
        return false;
    end if;
    return exists (select from handover.tasks where name = family[1] and case when handover.tag(run) = family[3]
        then stage = 'cancelled' or cancelling is not null
        else handover.tag(previous_run) = family[3] and previous_stage = 'cancelled' end);
end $$;

-- Revokes the token of a run whose row the caller has locked. Waits only for transactions that are
-- committing.
create or replace function handover.revoke_token(a_name text, a_run uuid) returns void language plpgsql as $$
begin
    perform pg_advisory_xact_lock(1751215720, hashtext('handover.' || a_name || a_run));
    insert into handover.fences (name, run, revoked_by) values (a_name, a_run, txid_current()) on conflict do nothing;
end $$;

-- The trigger that runs when a fenced transaction commits.
create or replace function handover.check_fence() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $$
begin
    delete from handover.fences where ctid = new.ctid and revoked_by is null;
    -- A cancellation that has not committed holds this lock.
    if pg_try_advisory_xact_lock_shared(1751215720, hashtext('handover.' || new.name || new.run)) then
        begin
            -- Unlike a query, the unique index also finds a revocation that is newer than the snapshot.
            insert into handover.fences (name, run, revoked_by) values (new.name, new.run, 0);
            raise sqlstate 'HO999';
        exception when sqlstate 'HO999' then
            return null;
        when unique_violation then
            -- A step may cancel its own task.
            if exists (select from handover.fences where name = new.name and run = new.run and revoked_by = txid_current()) then
                return null;
            end if;
        end;
    end if;
    raise exception 'handover: another transaction has cancelled % during this fenced transaction', new.name using errcode = 'HO001';
end $$;

-- Deletes the revocation of a run's token, if there is one. Returns false while a transaction that
-- was open at the cancellation may still commit.
create or replace function handover.forget_revocation(a_name text, a_run uuid) returns boolean language plpgsql as $$
begin
    if exists (select from handover.tasks where name = a_name and run = a_run and has_open_fence) then
        perform from handover.tasks where name = a_name for update skip locked;
        if not found then
            return false;
        end if;
        update handover.tasks set has_open_fence = false where name = a_name and run = a_run;
    end if;
    delete from handover.fences where name = a_name and run = a_run and revoked_by is not null;
    return true;
end $$;

-- Ends rows that the caller has locked.
create or replace function handover.finish(names text[], stages text[], outputs bytea[], errors text[], retentions interval[])
returns void language plpgsql as $$
declare
    has_freed boolean;
    awaited text[];
begin
    with ended as (
        update handover.tasks t
        set stage = e.stage, output = e.output, error = e.error, dismissed = false, keeper = null, held = false,
            state = case when e.stage = 'failed' then t.state
                when e.stage = 'cancelled' and t.state is not null then handover.remains(t.name, t.state) end,
            undo = case when e.stage = 'failed' then nullif(t.undo, 'done') end,
            delete_after = case when e.stage = 'failed' and t.undo <> 'done' then handover.never() else clock_timestamp() + e.retention end,
            wake_at = null, quarantine = null, cancelling = null, command = null, ended_ms = handover.unix_ms(clock_timestamp())
        from unnest(names, stages, outputs, errors, retentions) e (name, stage, output, error, retention)
        where t.name = any (names) and t.name = e.name collate "C"
        returning t.name, t.limit_key, t.waiters
    ), freed as (
        insert into handover.freed (limit_key) select distinct limit_key from ended where limit_key is not null returning 1
    ), followed as (
        insert into handover.chores (what, name) select 'follow_up', name from handover.follow_ups where name = any (names)
    )
    select exists (select from freed), (select array_agg(name) from ended where waiters is not null) into has_freed, awaited;
    if awaited is not null then
        perform handover.tell_waiters(awaited);
    end if;
    if has_freed then
        perform handover.notify();
    end if;
end $$;

-- A follow-up that an open transaction has locked is being requested again, after the cancellation.
create or replace function handover.drop_follow_ups(names text[]) returns void language plpgsql as $$
begin
    delete from handover.follow_ups where name = any (array(
        select name from handover.follow_ups where name = any (names) for update skip locked));
    if found then
        perform handover.tell_waiters(names);
    end if;
end $$;

-- Ends locked rows as cancelled, and leaves a notice for each keeper except `informed`. A run with
-- undos does not end yet.
create or replace function handover.finish_cancelled(names text[], retention interval, informed text) returns void language plpgsql as $$
declare
    undoing tid[];
begin
    select array_agg(ctid) filter (where undo is not null), array_agg(name) filter (where undo is null)
    into undoing, names from handover.tasks where name = any (names);
    if undoing is not null then
        perform handover.request_undo(undoing, retention);
    end if;
    if names is null then
        return;
    end if;
    insert into handover.notices (keeper, name, run)
    select keeper, name, run from handover.tasks where name = any (names) and coalesce(keeper <> informed, keeper is not null)
    union all
    -- A paused run has no keeper while all nodes are full, and any of them may have it in memory.
    select s.session, name, run from handover.tasks, handover.sessions s
    where name = any (names) and paused and keeper is null and wake_at is null and stage = 'started' and informed is null;
    if found then
        perform handover.notify();
    end if;
    perform handover.finish(names, array_fill('cancelled'::text, array[cardinality(names)]), null, null,
        array_fill(retention, array[cardinality(names)]));
end $$;

-- Has a locked run that is cancelling try its undo again. Its keeper gets the cancel with a new version.
create or replace function handover.retry_undo(a_name text) returns void language plpgsql as $$
begin
    with commanded as (
        update handover.tasks
        set command = 'cancel', command_version = handover.next_version(command_version, 'cancel'),
            commands = handover.with_command(commands, 'resume'), paused = false, quarantine = null, deaths = 0
        where name = a_name returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    perform handover.notify();
end $$;

-- Has locked runs with undos cancelled by a node. A run that no node has becomes a sleeper that is
-- due since the epoch, which a poll assigns first, and also while its kind is paused.
create or replace function handover.request_undo(rows_ tid[], retention interval) returns void language plpgsql as $$
begin
    with commanded as (
        update handover.tasks
        set cancelling = retention, command = 'cancel', command_version = handover.next_version(command_version, 'cancel'),
            commands = handover.with_command(commands, 'cancel'),
            wake_at = case when stage <> 'started' or wake_at is not null then timestamptz 'epoch' end,
            retried = retried or stage = 'failed', lease = case when stage <> 'failed' then lease end,
            stage = 'started', paused = false, quarantine = null, deaths = 0, error = null, delete_after = null, ended_ms = null
        where ctid = any (rows_) and command is distinct from 'cancel' returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    perform pg_notify('handover', '');
end $$;

create or replace function handover.cancel_by_name(name text, undoes boolean) returns boolean
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    retention constant interval := '7 days';
    task handover.found_task;
    is_fenced boolean;
begin
    -- Repeats only if another transaction changes the row meanwhile.
    loop
        task := handover.find_task(name);
        task.has_ended := task.has_ended and not task.has_undo;
        exit when task.has_ended is not false;
        select t.ctid into task.at from handover.tasks t
        where t.ctid = task.at and t.run = task.run and (t.delete_after is null or t.undo is not null) for no key update;
        exit when found;
    end loop;
    if task.is_cancelling and not undoes then
        -- The follow-up waits for this very end.
        insert into handover.chores (what, name) values ('follow_up', cancel_by_name.name);
    elsif not handover.is_serializable() then
        perform handover.drop_follow_ups(array[name]);
    elsif task.run is not null then
        perform handover.remove_follow_up(name);
    end if;
    if task.has_ended is not false then
        return false;
    elsif task.has_undo and undoes then
        perform handover.request_undo(array[task.at], retention);
        -- A child that is being created now is cancelled before the first undo.
        perform handover.cascade(name, task.run, retention, null);
        return true;
    end if;
    -- The stronger lock conflicts with transactions that are fenced or create a child, and keeps them out.
    perform from handover.tasks t where t.ctid = task.at for update skip locked;
    is_fenced := not found;
    if handover.is_serializable() then
        perform handover.finish_cancelled_at(task.at, retention, is_fenced);
    else
        if task.has_undo then
            update handover.tasks t set undo = null, commands = handover.with_command(t.commands, 'cancel without undo') where t.ctid = task.at;
        end if;
        perform handover.finish_cancelled(array[name], retention, null);
        update handover.tasks t set has_open_fence = true where t.name = cancel_by_name.name and is_fenced;
    end if;
    perform handover.cascade(name, task.run, retention, null);
    if is_fenced then
        perform handover.revoke_token(name, task.run);
        insert into handover.chores (what, name, run, retention) values ('cancel', cancel_by_name.name, task.run, retention);
    end if;
    -- Never skipped, because the caller's transaction may commit much later.
    perform pg_notify('handover', '');
    return true;
end $$;

-- For users: as handover.cancel, but ends the run at once, whatever it has to undo. Its descendants
-- still undo their work. Keeps a follow-up that was requested since an earlier cancel.
create or replace function handover.cancel_without_undo(name text) returns boolean language plpgsql as $$
begin
    return handover.cancel_by_name(name, false);
end $$;

-- Enqueues a name's follow-up if its run has ended. Returns false if a row is locked.
create or replace function handover.promote(a_name text) returns boolean language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    next handover.follow_ups;
begin
    -- An end that has not committed may have missed the follow-up, so it must be waited for.
    select ctid as at, run, delete_after is not null as has_ended, undo into t
    from handover.tasks where name = a_name for no key update skip locked;
    if not found and exists (select from handover.tasks where name = a_name) then
        return false;
    elsif not t.has_ended then
        return true;
    end if;
    select * into next from handover.follow_ups where name = a_name for update skip locked;
    if not found then
        return not exists (select from handover.follow_ups where name = a_name);
    elsif t.undo is not null then
        -- The failed run is undone first. Its end leaves another chore.
        perform handover.request_undo(array[t.at], interval '7 days');
        return true;
    end if;
    begin
        next.run := coalesce(handover.run_after(t.run, next.run), next.run);
        delete from handover.follow_ups where name = a_name and handover.insert_run(next, null, t.run, true);
        return found;
    exception when lock_not_available then
        return false;
    end;
end $$;

-- Cancels up to `most` attached descendants of a run. Returns their number, and whether all are cancelled.
create or replace function handover.cancel_descendants(a_name text, a_run uuid, retention interval, most integer, out ended integer, out is_done boolean)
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
        where name >= low and name < high and substr(name, length(low)) !~ detached
            and case when undo is null then delete_after is null else command is distinct from 'cancel' end
        order by name limit most for update skip locked);
    ended := cardinality(names);
    if ended > 0 then
        perform handover.drop_follow_ups(names), handover.finish_cancelled(names, retention, null);
    end if;
    -- A new snapshot, which has the children that were created before their parents were locked.
    perform from handover.tasks
    where name >= low and name < high and substr(name, length(low)) !~ detached
            and case when undo is null then delete_after is null else command is distinct from 'cancel' end
    order by name limit 1;
    is_done := not found;
end $$;

-- Does the work of handover.cancel_run for many locked runs.
create or replace function handover.cancel_runs(names text[], retention interval) returns void language plpgsql as $$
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
        names := array(select name from handover.tasks where name = any (names) and (delete_after is null or undo is not null));
    end if;
    perform handover.drop_follow_ups(array(
        select name from handover.follow_ups f
        where name = any (names) and (select cancelling is null from handover.tasks where name = f.name)));
    perform handover.finish_cancelled(names, retention, null);
end $$;

-- Gives a cancel to the held descendants that `cancel_descendants` cannot lock. A task whose fenced
-- transactions follow each other would otherwise never be found unlocked.
create or replace function handover.stop_descendants(a_name text, a_run uuid, retention interval, most integer) returns void language plpgsql as $$
declare
    low text collate "C" := a_name || '~' || handover.tag(a_run) || '/';
    high text collate "C" := a_name || '~' || handover.tag(a_run) || '0';
    names text[];
begin
    names := array(
        select name from handover.tasks
        where name >= low and name < high and delete_after is null and substr(name, length(low)) !~ '[+][0-9a-f]{8}/'
            and held and cancelling is null
        order by name limit most for no key update skip locked);
    perform handover.drop_follow_ups(names);
    with commanded as (
        update handover.tasks
        set cancelling = retention, command = 'cancel', command_version = handover.next_version(command_version, 'cancel'), paused = false,
            commands = handover.with_command(commands, 'cancel')
        where name = any (names) returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    perform handover.notify() where found;
end $$;

-- Cancels some descendants of a locked run now, and leaves the others to the polls.
create or replace function handover.cascade(a_name text, a_run uuid, a_retention interval, most integer) returns void language plpgsql as $$
declare
    level text := current_setting('transaction_isolation');
    is_done boolean := false;
begin
    -- The snapshot of a stricter isolation level may lack children, so a poll always looks again. A
    -- serializable search would conflict with calls for other tasks.
    if level = 'repeatable read' then
        begin
            perform handover.cancel_descendants(a_name, a_run, a_retention, most);
        exception when serialization_failure then
            -- A child has changed since the snapshot.
        end;
    elsif level <> 'serializable' then
        is_done := (handover.cancel_descendants(a_name, a_run, a_retention, most)).is_done;
    end if;
    if not is_done then
        insert into handover.chores (what, name, run, retention) values ('cancel', a_name, a_run, a_retention);
    end if;
end $$;

-- Inserts the row of handover.meta if a tool has emptied the table, or has copied the schema without rows.
create or replace function handover.restore_meta(a_generation bigint) returns void language plpgsql as $$
begin
    if not exists (select from handover.meta) then
        insert into handover.meta (generation) values (a_generation) on conflict do nothing;
    end if;
end $$;

-- Moves each identity column's sequence past its rows. Logical replication, and other tools that copy
-- only rows, leave the sequences behind: new runs and signals would overtake old ones, and ids would
-- collide. Skips the sequences that the caller may not change.
create or replace function handover.catch_up_sequences() returns void language plpgsql as $$
declare
    it record;
    newest bigint;
begin
    for it in
        select c.oid::regclass as table_, attname, pg_get_serial_sequence(c.oid::regclass::text, attname) as sequence
        from pg_class c join pg_attribute on attrelid = c.oid
        where relnamespace = (select relnamespace from pg_class where oid = 'handover.tasks'::regclass) and relkind = 'r'
            and attidentity <> '' and not attisdropped
    loop
        continue when not (has_sequence_privilege(it.sequence, 'update') and has_sequence_privilege(it.sequence, 'usage, select'));
        -- A child's number is 2^48 lower for each ancestor.
        execute format('select max(%I & ((1::bigint << 48) - 1)) from %s', it.attname, it.table_) into newest;
        if newest > coalesce(pg_sequence_last_value(it.sequence), 0) then
            perform setval(it.sequence, newest);
        end if;
    end loop;
end $$;

-- The generation in which to give epochs. `seen` is the highest epoch that the calling node has
-- seen. A new generation begins if the database may have lost writes. An old primary is refused.
create or replace function handover.checked_generation(seen bigint) returns bigint language plpgsql set lock_timeout = '2s' set jit = off as $$
declare
    m handover.meta;
    timeline bigint;
    given bigint;
    newest bigint;
    known bigint;
begin
    select * into m from handover.meta;
    if not found then
        perform handover.restore_meta(seen >> 40);
        select * into m from handover.meta;
    end if;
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
    if given <> m.generation then
        perform handover.catch_up_sequences();
    end if;
    update handover.meta set generation = given, generation_offset = given - coalesce(timeline, 1), server = handover.server(),
        system_identifier = handover.system_identifier(),
        generation_ms = case when given <> m.generation then handover.unix_ms(clock_timestamp()) else m.generation_ms end;
    -- The node refuses every lower generation from now on, so a crash must not take this one back.
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'local', true);
    end if;
    return given;
end $$;

-- Reserves turns for the calls with each key, unless the key's first turn is over a second away.
create or replace function handover.reserve_many(keys text[], intervals_us bigint[], wanted bigint[])
returns table (at bigint, delay_us bigint, turns bigint)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    has_new_keys boolean;
    now_us bigint;
begin
    perform set_config('synchronous_commit', 'off', true);
    -- This locks the existing rows too. All nodes lock them in the same order.
    insert into handover.call_turns select key, 0, now() from unnest(keys) key order by key collate "C"
    on conflict (key) do update set last_us = 0 where false;
    has_new_keys := found;
    now_us := handover.now_us();
    return query
    with asked as (
        select a.*, greatest(0, (select last_us from handover.call_turns where key = a.key) + interval_us - now_us) as delay
        from unnest(keys, intervals_us, wanted) with ordinality a (key, interval_us, count, number)
    ), reserved as (
        insert into handover.call_turns
        select key, turn_us, to_timestamp(((turn_us + interval_us) / 60000000 + 2) * 60)
        -- Three hundred years at most, so that nothing overflows.
        from asked, lateral (select now_us + delay + least((count - 1)::numeric * interval_us, 1e16)::bigint) last (turn_us)
        where delay <= 1000000
        on conflict (key) do update set last_us = excluded.last_us, delete_after = excluded.delete_after
    )
    select number, case when delay > 1000000 then delay - 500000 else delay end, case when delay > 1000000 then 0 else count end
    from asked order by number;
    -- New keys delete old ones. A poll would keep their locks for too long.
    if has_new_keys then
        delete from handover.call_turns where key = any (array(
            select key from handover.call_turns where delete_after < now() order by delete_after
            limit 20 + 2 * cardinality(keys) for update skip locked));
    end if;
end $$;

-- The same for one key, for nodes that know only version 2 of the schema.
create or replace function handover.reserve(a_key text, interval_us bigint, wanted bigint, out delay_us bigint, out turns bigint)
language plpgsql as $$
begin
    select r.delay_us, r.turns into delay_us, turns from handover.reserve_many(array[a_key], array[interval_us], array[wanted]) r;
end $$;

-- Keeps the waiting runs of each kind and key from starting for a while. The end of that time is a
-- row of start_turns, whose key is the limit key, a line feed and the kind.
create or replace function handover.hold_back(kinds text[], keys text[], seconds float8[]) returns void
language plpgsql set lock_timeout = '2s' set jit = off as $$
declare
    now_us bigint := handover.now_us();
begin
    perform set_config('synchronous_commit', 'off', true), handover.lock_limits();
    insert into handover.start_turns as s
    select h.key || chr(10) || h.kind, max(until_us), max(until_us)
    from unnest(kinds, keys, seconds) h (kind, key, delay_s), lateral (select now_us + (delay_s * 1000000)::bigint) u (until_us) group by 1
    on conflict (key) do update set last_us = excluded.last_us, unblock_us = excluded.unblock_us where s.last_us < excluded.last_us;
    delete from handover.start_turns where unblock_us is null and last_us < now_us - 60000000 and strpos(key, chr(10)) > 0;
end $$;

-- The Unix microsecond until which a kind and key are held back, or were recently. Otherwise 0.
create or replace function handover.held_back_until(a_kind text, a_key text) returns bigint language plpgsql as $$
begin
    return coalesce((select last_us from handover.start_turns where key = a_key || chr(10) || a_kind), 0);
end $$;

create or replace function handover.started_with(key text) returns bigint language plpgsql as $$
begin
    return (select count(*) from handover.tasks where stage = 'started' and limit_key = key and wake_at is distinct from handover.never());
end $$;

-- Makes blocked runs ready, for the keys in handover.freed and those whose turn has come. Only the
-- runs that could start now become ready, and only the first 500 of a line, so that a pause of the
-- key has few runs to block again. Returns whether more keys wait, or null if there was no key, and
-- so no need for the lock of the limits.
create or replace function handover.unblock() returns boolean language plpgsql as $$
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
    held_us bigint;
    most integer;
    wanted text[];
    budget integer := 3000;
    unblocked integer;
begin
    select (select min(id) from handover.freed), (select min(unblock_us) from handover.start_turns) <= now_us into first_id, has_turns;
    if first_id is null and has_turns is not true then
        return null;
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
        select array_agg(split_part(due.key, chr(10), 1)) || keys into keys from due;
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
            held_us := handover.held_back_until(the_kind, key);
            continue when held_us > now_us;
            -- The line may soon be held back again. handover.take refills only lines with a high limit.
            most := case when held_us > now_us - 10000000 and the_max > 500 then 100 else 500 end;
            if the_max < handover.no_limit() then
                started := coalesce(started, handover.started_with(key));
                continue when started >= the_max;
            end if;
            wanted := array(
                select name from (
                    select name, stage from handover.tasks
                    where stage in ('blocked', 'ready') and limit_key = key and kind = the_kind and limit_max = the_max
                    order by priority desc, number limit least(the_max - started, allowed.starts, most)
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
create or replace function handover.block(a_kind text) returns integer language plpgsql as $$
declare
    blocked integer;
begin
    update handover.tasks set stage = 'blocked' where name = any (array(
        with head as materialized (
            select name, limit_key, limit_max from handover.tasks where stage = 'ready' and kind = a_kind
            order by priority desc, number limit 1000
        ), counts as materialized (
            select limit_key, case when (handover.allowed_starts(limit_key)).starts = 0
                    or handover.held_back_until(a_kind, limit_key) > handover.now_us() then handover.no_limit()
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

-- Counts the runs of one listed stage. Returns null if there are more than `most`.
create or replace function handover.count_stage(a_stage text, most bigint) returns jsonb language plpgsql stable as $$
declare
    is_queued boolean := a_stage in ('later', 'blocked', 'ready');
begin
    return (
        select case when sum(runs) > most then null else coalesce(jsonb_agg(c), '[]') end from (
            select kind, handover.is_attached(name) as is_attached, count(*) as runs, count(*) filter (where sleeps) as sleeping,
                count(*) filter (where is_queued and not sleeps and limit_key is not null and (
                    (a_stage = 'blocked' and limit_max < handover.no_limit())
                    or limit_key in (select name from handover.controls where topic in ('paused_key', 'rate')))) as blocked,
                min(due_ms) filter (where not sleeps) as due_since_ms,
                count(*) filter (where a_stage = 'failed' and dismissed) as dismissed
            from (
                select name, kind, limit_key, limit_max, dismissed,
                    a_stage in ('later', 'started') and handover.is_sleeping(stage, paused, not_before, wake_at) as sleeps,
                    case when is_queued then handover.due_ms(queued_ms, run, not_before)
                        when a_stage = 'started' then handover.unix_ms(nullif(wake_at, 'epoch')) end as due_ms
                from handover.tasks where handover.listed_stage(stage, paused, quarantine, keeper) = a_stage limit most + 1
            ) t group by 1, 2
        ) c);
end $$;

-- Counts the runs of each group. A small table and a stage with few runs are counted exactly. Other
-- stages have shared counts, which the caller renews with handover.recount if they have expired.
create or replace function handover.counts_3(stages text[] default '{later,blocked,ready,started,paused,quarantined,failed,cancelled,finished}')
returns table (
    stage text, has_expired boolean, kind text, is_attached boolean, runs bigint, sleeping bigint, blocked bigint, due_since_ms bigint,
    dismissed bigint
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
            c (kind text, is_attached boolean, runs bigint, sleeping bigint, blocked bigint, due_since_ms bigint, dismissed bigint);
    end loop;
end $$;

-- Records the kinds that a session accepts, for the nodes that have no link to it.
create or replace function handover.note_kinds(me text, accepted text[], rooms integer[]) returns void language plpgsql as $$
declare
    free text[] := array(select kind from unnest(accepted, rooms) k (kind, room) where room > 0);
begin
    update handover.sessions set kinds = accepted, free_kinds = free
    where session = me and (kinds, free_kinds) is distinct from (accepted, free);
end $$;

-- A call of version 2's poll_2 that waited for this migration still calls this.
create or replace function handover.take(
    me text, room integer, kinds text[], rooms integer[], takes_large boolean, priorities integer[], floors bigint[],
    out names text[], out has_more boolean
) language plpgsql as $$
begin
    select t.names, t.has_more into names, has_more
    from handover.take_3(me, room, kinds, rooms, takes_large, priorities, floors, null, null, null, null) t;
end $$;

-- Returns whether more chores can be done at once.
create or replace function handover.do_chores() returns boolean language plpgsql as $$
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
            -- First, because a transaction that was open at the cancellation may add a child.
            is_done := handover.forget_revocation(chore.name, chore.run);
            cascaded := handover.cancel_descendants(chore.name, chore.run, chore.retention, budget);
            if not cascaded.is_done and cascaded.ended < budget then
                perform handover.stop_descendants(chore.name, chore.run, chore.retention, budget);
            end if;
            is_done := is_done and cascaded.is_done;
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

-- The poll of nodes that know only version 2. It claims nothing.
create or replace function handover.poll_2(
    me text, beats boolean, evict text[], again boolean, room integer, kinds text[], rooms integer[],
    priorities integer[], floors bigint[], version integer default 2, seen bigint default 0
) returns table (
    what text, text_ text, number_ bigint, run_ uuid, kind_ text, args_ bytea, json_ text, nodes_ bytea, priority_ integer, retried_ boolean,
    key_ text, waited_ms_ bigint
) language plpgsql as $$
begin
    return query
    select p.what, p.text_, p.number_, p.run_, p.kind_, p.args_, p.json_, p.nodes_, p.priority_, p.retried_, p.key_, p.waited_ms_
    from handover.poll_3(me, beats, evict, again, room, kinds, rooms, priorities, floors, version, seen, null, null) p;
end $$;

-- For users: cancels a task, its follow-up and its attached descendants. Returns false if the task
-- is unknown or has ended. Never waits for a fenced transaction: see fences.sql. Waits for a
-- transaction that has cancelled the task, or has joined it with handover.follow_up. At
-- `repeatable read` and `serializable`, fails with 40001 if the row has changed since the snapshot.
-- A run with undos stays cancelling until a node has undone its work, also if it has failed.
create or replace function handover.cancel(name text) returns boolean language plpgsql as $$
begin
    return handover.cancel_by_name(name, true);
end $$;

-- For users: fails the caller's transaction unless the token is the task's newest, and keeps claims
-- out until the transaction ends. The commit fails if handover.cancel has cancelled the task since.
-- Waits for a transaction that was cancelling the task before, so call it before you lock any row.
create or replace function handover.fence(name text, epoch bigint, session text) returns void
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    at tid;
    task record;
begin
    -- A process that freezes inside this transaction must not keep the task from all other nodes.
    if current_setting('idle_in_transaction_session_timeout')::interval not between '1 ms' and '60 s' then
        perform set_config('idle_in_transaction_session_timeout', '60s', true);
    end if;
    if handover.is_serializable() then
        at := (handover.find_task(name)).at;
        select t.run, t.epoch, t.owner, t.stage into task from handover.tasks t where t.ctid = at for key share;
    else
        select t.run, t.epoch, t.owner, t.stage into task from handover.tasks t where t.name = fence.name for key share;
    end if;
    if (task.epoch = epoch and task.owner = session and task.stage = 'started' and epoch >> 40 = handover.generation()) is not true then
        raise exception 'handover: this copy of % has lost the task, or the database has failed over', name
            using errcode = 'HO001';
    end if;
    insert into handover.fences (name, run) values (fence.name, task.run);
end $$;

-- Reads a name's row at any isolation level, and keeps no lock. All fields are null without a row.
create or replace function handover.find_task(a_name text) returns handover.found_task
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    task handover.found_task;
begin
    if handover.is_serializable() and a_name is not null then
        begin
            perform set_config('lock_timeout', '20ms', true), set_config('handover_probe.task', '', true);
            -- The condition is never true. It only passes the row out.
            insert into handover.tasks as t (name, run, kind, stage) values (a_name, gen_random_uuid(), '', 'started')
            on conflict (name) do update set has_open_fence = true
            where set_config('handover_probe.task', row(t.ctid, t.run, t.kind, t.stage, t.owner,
                t.delete_after is not null, t.cancelling is not null, t.has_open_fence, t.undo is not null)::text, true) is null;
            task := nullif(current_setting('handover_probe.task'), '')::handover.found_task;
            raise sqlstate 'HO999';
        exception when sqlstate 'HO999' then
            return task;
        when lock_not_available or deadlock_detected or serialization_failure or insufficient_privilege or read_only_sql_transaction then
            -- Another transaction uses this very task, or the caller may only read.
        end;
    end if;
    select ctid, run, kind, stage, owner, delete_after is not null, cancelling is not null, has_open_fence, undo is not null
    into task from handover.tasks where name = a_name;
    return task;
end $$;

-- Deletes a name's follow-up at any isolation level, and returns its id.
create or replace function handover.remove_follow_up(a_name text) returns uuid
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    nobody constant uuid := '00000000-0000-0000-0000-000000000000';
    at tid;
    removed uuid;
begin
    if handover.is_serializable() and has_table_privilege('handover.follow_ups', 'insert') then
        insert into handover.follow_ups as f (name, run, kind) values (a_name, nobody, '')
        on conflict (name) do update set run = f.run returning ctid into at;
        delete from handover.follow_ups where ctid = at returning nullif(run, nobody) into removed;
    else
        delete from handover.follow_ups where name = a_name returning run into removed;
    end if;
    return removed;
end $$;

-- Does the work of handover.finish_cancelled for one locked row.
create or replace function handover.finish_cancelled_at(at tid, retention interval, is_fenced boolean) returns void language plpgsql as $$
declare
    t record;
begin
    select name, run, keeper, limit_key, waiters, paused and wake_at is null as is_kept into t from handover.tasks where ctid = at;
    update handover.tasks
    set stage = 'cancelled', output = null, error = null, keeper = null, held = false, state = handover.remains(name, state),
        delete_after = clock_timestamp() + retention, wake_at = null, quarantine = null, cancelling = null, command = null,
        ended_ms = handover.unix_ms(clock_timestamp()), has_open_fence = is_fenced, undo = null,
        commands = case when undo is null then commands else handover.with_command(commands, 'cancel without undo') end
    where ctid = at;
    insert into handover.notices (keeper, name, run) select t.keeper, t.name, t.run where t.keeper is not null;
    if t.keeper is null and t.is_kept then
        insert into handover.notices (keeper, name, run) select session, t.name, t.run from handover.sessions;
    end if;
    insert into handover.notices (keeper, name, run) select handover.waiter(unnest(t.waiters)), t.name, t.run;
    insert into handover.freed (limit_key) select t.limit_key where t.limit_key is not null;
end $$;

-- Changes a name's tally: an upper bound for the bytes that serializable transactions have added to
-- its inbox. They count the inbox only when the tally exceeds `most`. Returns the new tally, or null
-- if another transaction uses it. The tally is a consumed signal of no run, and expires with the name.
create or replace function handover.add_to_tally(a_name text, bytes integer, most integer) returns integer
language plpgsql set lock_timeout = '1ms' as $$
declare
    tally integer;
begin
    insert into handover.signals as s (name, run, id, signal, size, is_consumed)
    values (a_name, '00000000-0000-0000-0000-000000000000', 0, '', bytes, true)
    on conflict (name, run, id) do update set size = least(s.size + bytes, most + 1) returning size into tally;
    return tally;
exception when lock_not_available or serialization_failure or insufficient_privilege then
    return null;
end $$;

-- Whether a run's inbox lacks room for a signal of this size.
create or replace function handover.is_inbox_full(a_name text, a_run uuid, a_size integer) returns boolean language plpgsql as $$
declare
    most constant integer := 4 << 20;
    -- In a tally, 1000 signals of any size exceed `most`.
    least_size constant integer := 4195;
    tally integer;
    unread record;
begin
    if handover.is_serializable() then
        tally := handover.add_to_tally(a_name, greatest(a_size, least_size), most);
        if tally <= most then
            return false;
        end if;
    end if;
    select count(*), coalesce(sum(size), 0) + a_size as bytes, coalesce(sum(greatest(size, least_size)), 0) + greatest(a_size, least_size) as tally
    into unread from handover.signals where name = a_name and run in (a_run, handover.any_run()) and not is_consumed;
    if tally > unread.tally then
        perform handover.add_to_tally(a_name, (unread.tally - tally)::integer, most);
    end if;
    return unread.count >= 1000 or unread.bytes > most;
end $$;

-- Returns 'stored', 'repeated', 'ended' or 'full'.
create or replace function handover.store_signal(a_name text, a_run uuid, a_stage text, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text)
returns text language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    the_size integer := coalesce(octet_length(a_value), octet_length(a_json::text));
    refusal text := case when a_stage in ('finished', 'cancelled') then 'ended'
        when not handover.is_inbox_full(a_name, a_run, the_size) then null
        when not handover.has_reserve(a_name, a_run, a_signal, the_size) then 'full' end;
begin
    -- A serializable transaction learns of a repeat from the insert.
    if refusal is not null or not handover.is_serializable() then
        if exists (select from handover.signals
            where name = a_name and run in (a_run, handover.any_run()) and id = a_id and a_run in (run, for_run)) then
            return 'repeated';
        elsif refusal is not null then
            return refusal;
        end if;
    end if;
    insert into handover.signals (name, run, id, signal, value, value_json, size, trace)
    values (a_name, a_run, a_id, a_signal, a_value, a_json, the_size, a_trace) on conflict do nothing;
    if not found then
        return 'repeated';
    end if;
    insert into handover.signalled (name, run) values (a_name, a_run);
    return 'stored';
end $$;

-- Version 7: the time in milliseconds, then random bits.
create or replace function handover.new_run_id() returns uuid language sql as $$
    select overlay(overlay(replace(gen_random_uuid()::text, '-', '')
        placing lpad(to_hex((extract(epoch from clock_timestamp()) * 1000)::bigint), 12, '0') from 1) placing '7' from 13)::uuid
$$;

create or replace function handover.any_run() returns uuid language sql immutable as $$
    select 'ffffffff-ffff-ffff-ffff-ffffffffffff'::uuid
$$;

-- Whether a full inbox still takes a signal, because no unread signal has its name: see Inbox::push.
create or replace function handover.has_reserve(a_name text, a_run uuid, a_signal text, a_size integer) returns boolean language plpgsql as $$
begin
    return (select count(*) < 1064 and coalesce(sum(size), 0) + a_size <= 5 << 20 and bool_or(signal = a_signal) is not true
        from handover.signals where name = a_name and run in (a_run, handover.any_run()) and not is_consumed);
end $$;

-- Whether a locked run has a signal that it waits for. A node of 0.2.0 sees no forwarded signal, and
-- would be woken for it without end. So beside such a node, that signal becomes the run's own.
create or replace function handover.has_signal(a_name text, a_run uuid, awaited text[]) returns boolean language plpgsql as $$
declare
    s handover.signals;
begin
    select * into s from handover.signals
    where name = a_name and run in (a_run, handover.any_run()) and not is_consumed and signal = any (awaited) order by number limit 1;
    if s.run = handover.any_run() and handover.older_session() is not null
        and exists (select from handover.tasks where name = a_name and run = a_run and cancelling is null) then
        -- The key stays with the name.
        perform handover.consume_signals(a_name, a_run, array[s.id]);
        insert into handover.signals (name, run, id, number, signal, value, value_json, size, trace) overriding system value
        values (a_name, a_run, s.id, s.number, s.signal, s.value, s.value_json, s.size, s.trace) on conflict do nothing;
    end if;
    return s.id is not null;
end $$;

-- Wakes the sleepers that have their signal, and settles the signals of ended runs. `kinds` are those
-- that this poll can start. The rows are those of handover.poll_3.
create or replace function handover.deliver_signals_3(me text, kinds text[]) returns table (what text, name_ text, number_ bigint, kind_ text)
language plpgsql as $$
declare
    s handover.signalled;
    t record;
    is_locked boolean;
    unread integer;
    told text[] := '{}';
    settled text[] := '{}';
    delivered bigint[];
    next_ms bigint;
begin
    for s in
        select * from handover.signalled it where coalesce((select keeper from handover.tasks where name = it.name), me) = me
        order by id limit 500 for update skip locked
    loop
        -- The lock orders this signal before or after the run's sleep, and its end.
        select run, kind, keeper, paused, wake_at, awaits, delete_after into t from handover.tasks where name = s.name for no key update skip locked;
        is_locked := not found and exists (select from handover.tasks where name = s.name);
        unread := 0;
        if not is_locked and (t.run is distinct from s.run or t.delete_after is not null) and s.run || s.name <> all (settled) then
            unread := handover.settle_signals(s.name, s.run);
            settled := case when unread is null then settled else settled || (s.run || s.name) end;
        end if;
        if is_locked or unread is null then
            next_ms := least(next_ms, 1 + date_part('epoch', clock_timestamp() - s.made_at) * 250);
            continue;
        elsif unread > 0 and handover.older_session() is null then
            return query values ('unread', s.name::text collate "default", unread::bigint, coalesce(s.ended_kind, t.kind) collate "default");
        end if;
        if s.ended_kind is not null then
            -- No signal has arrived.
        elsif t.keeper <> me then
            continue;
        elsif t.keeper = me then
            what := 'signalled';
        elsif (t.wake_at > now() and t.wake_at <> handover.never() and not t.paused) is not true then
            -- The run fetches its signals when it next comes to a node.
        elsif handover.has_signal(s.name, t.run, t.awaits) then
            update handover.tasks set wake_at = now() where name = s.name;
            perform handover.notify() where t.kind <> all (kinds);
        elsif t.kind = any (kinds) then
            what := 'unawaited';
        elsif s.made_at > clock_timestamp() - interval '2 seconds' then
            -- Only a node with the kind can tell whether its build waits for the signal.
            continue;
        end if;
        if what is not null and s.name <> all (told) then
            told := told || s.name::text;
            name_ := s.name;
            return next;
        end if;
        what := null;
        delivered := delivered || s.id;
    end loop;
    delete from handover.signalled where id = any (delivered);
    return query values ('next', null, case when cardinality(delivered) >= 250 then 0 else next_ms end, null);
end $$;

-- Marks signals as read by a run, and forgets the oldest keys.
create or replace function handover.consume_signals(a_name text, a_run uuid, ids bigint[]) returns void language plpgsql as $$
declare
    inboxes uuid[];
    inbox uuid;
begin
    with consumed as (
        update handover.signals
        set is_consumed = true, value = null, value_json = null, trace = null, number = default, next_args = null, next_json = null, for_run = a_run
        where name = a_name and run in (a_run, handover.any_run()) and id = any (ids) and not is_consumed returning run
    )
    select array_agg(distinct run) into inboxes from consumed;
    foreach inbox in array coalesce(inboxes, '{}') loop
        delete from handover.signals where name = a_name and run = inbox and id = any (array(
            select id from handover.signals where name = a_name and run = inbox and is_consumed order by number desc offset 1000));
    end loop;
end $$;

-- Serves 'signal', which is forwarded if it has a kind, and 'consume', which waits for the end if it has a lease.
create or replace function handover.change_inbox(r handover.request, a_value bytea) returns handover.reply language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    older text;
    outcome text;
begin
    if r.op = 'signal' and r.more ? 'kind' then
        older := handover.older_session();
        if older is not null then
            return (r.at, 'held', null, older, null, null, null, null)::handover.reply;
        end if;
        t := handover.forward_signal(handover.requested_run(r, decode(r.more->>'args', 'base64'), null), true,
            (r.more->>'id')::bigint, r.more->>'signal', a_value, null, r.more->>'trace');
        return (r.at, case when t.outcome = 'full' then 'full' else 'run' end, null, t.the_kind, r.run, null, null, null)::handover.reply;
    end if;
    select kind, stage, output, owner, lease into t from handover.tasks where name = r.name and run = r.run;
    if not found then
        outcome := 'other';
    elsif r.op = 'signal' then
        outcome := handover.store_signal(r.name, r.run, t.stage, (r.more->>'id')::bigint, r.more->>'signal', a_value, null, r.more->>'trace');
    elsif r.lease is null then
        perform handover.consume_signals(r.name, r.run, handover.texts(r.more)::bigint[]);
    elsif (t.owner, t.lease) = (r.more->>'by', r.lease) then
        update handover.signals set read_by = t.owner || '/' || t.lease
        where name = r.name and run in (r.run, handover.any_run()) and id = any (handover.texts(r.more->'ids')::bigint[]) and not is_consumed;
    end if;
    return case when outcome = 'ended' then (r.at, t.stage, null, null, null, null, null, t.output)::handover.reply
        when outcome in ('other', 'full') then (r.at, outcome, null, null, null, null, null, null)::handover.reply
        else (r.at, 'run', null, t.kind, r.run, null, null, null)::handover.reply end;
exception when lock_not_available then
    -- An open transaction has sent the same key.
    return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
end $$;

-- Stores a forwarded signal, and starts `next` if the name has no run. An ended run is replaced at once
-- with `again`, and otherwise by a poll. The outcome is 'stored', 'repeated', 'full', or 'kind' if the
-- name has a live run of another kind.
create or replace function handover.forward_signal(
    next handover.follow_ups, again boolean, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text,
    out outcome text, out the_kind text
) language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    t handover.found_task := handover.find_task(next.name);
    is_live boolean := coalesce(not t.has_ended and not t.is_cancelling, false);
    starts boolean := t.run is null or (t.has_ended and again);
    the_size integer := coalesce(octet_length(a_value), octet_length(a_json::text))
        + coalesce(octet_length(next.args), octet_length(next.args_json::text));
    -- The signals of an ended run take no room from the next run.
    inbox uuid := case when is_live then t.run end;
begin
    the_kind := case when is_live then t.kind else next.kind end;
    next.run := handover.run_after(t.run, next.run);
    next.nodes := handover.traced_nodes(a_trace);
    if the_kind <> next.kind then
        outcome := 'kind';
        return;
    elsif handover.is_inbox_full(next.name, inbox, the_size) and not handover.has_reserve(next.name, inbox, a_signal, the_size) then
        outcome := 'full';
    end if;
    -- A serializable transaction learns of a repeat from the insert.
    if outcome is not null or not handover.is_serializable() then
        if exists (select from handover.signals where name = next.name and run in (t.run, handover.any_run()) and id = a_id) then
            outcome := 'repeated';
        end if;
        if outcome is not null then
            return;
        end if;
    end if;
    insert into handover.signals (name, run, id, signal, value, value_json, size, trace, next_kind, next_args, next_json, for_run, has_started)
    values (next.name, handover.any_run(), a_id, a_signal, a_value, a_json, the_size, a_trace, next.kind, next.args, next.args_json,
        case when starts then next.run else inbox end, starts)
    on conflict do nothing;
    outcome := case when found then 'stored' else 'repeated' end;
    if found then
        insert into handover.signalled (name, run) values (next.name, coalesce(t.run, next.run));
        perform handover.create_run(next, null, again, false) where starts;
    end if;
end $$;

-- Forwards a signal for a user's transaction. Returns the outcome, and for 'kind' on a second line that kind.
create or replace function handover.forward_signal_3(
    a_name text, a_run uuid, a_kind text, a_args bytea, a_args_json jsonb, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text
) returns text language plpgsql as $$
declare
    older text := handover.older_session();
    sent record;
begin
    if older is not null then
        raise exception 'handover: signal_or_follow_up needs version 3 of the schema on every node, and the session % does not know it: finish the deploy first',
            older using errcode = 'feature_not_supported';
    end if;
    sent := handover.forward_signal((a_name, a_run, a_kind, a_args, a_args_json, null, null, null, null, null),
        false, a_id, a_signal, a_value, a_json, handover.trace(a_trace));
    return sent.outcome || case when sent.outcome = 'kind' then chr(10) || sent.the_kind else '' end;
end $$;

-- Makes the forwarded signals of a cancelled run ordinary ones, which are deleted with the run.
create or replace function handover.drop_forwarded(a_name text, a_run uuid) returns void language plpgsql as $$
begin
    with dropped as (
        delete from handover.signals where name = a_name and run = handover.any_run() and for_run = a_run and not is_consumed
        returning id, signal, value, value_json, size, number
    )
    insert into handover.signals (name, run, id, signal, value, value_json, size)
    select a_name, a_run, id, signal, value, value_json, size from dropped order by number on conflict do nothing;
end $$;

-- Deals with the signals of a run that has just ended. `holder` is its last owner and lease.
create or replace function handover.close_inbox(a_name text, a_run uuid, a_kind text, is_cancelled boolean, holder text)
returns void language plpgsql as $$
declare
    both_ constant uuid[] := array[a_run, handover.any_run()];
begin
    -- A user's older snapshot may lack signals, so a poll always looks.
    if not is_cancelled or current_setting('transaction_isolation') = 'read committed' then
        if not exists (select from handover.signals where name = a_name and run = any (both_) and not is_consumed) then
            return;
        end if;
        perform handover.consume_signals(a_name, a_run, array(
            select id from handover.signals where name = a_name and run = any (both_) and not is_consumed and read_by = holder));
        -- The next run may have the same owner and lease as an earlier holder of this one.
        update handover.signals set read_by = null where name = a_name and run = handover.any_run() and not is_consumed and read_by is not null;
        if is_cancelled then
            perform handover.drop_forwarded(a_name, a_run);
        elsif exists (select from handover.signals where name = a_name and run = handover.any_run() and for_run = a_run and is_consumed) then
            -- A run that reads forwarded signals is worth starting again for the rest.
            update handover.signals set has_started = false where name = a_name and run = handover.any_run() and not is_consumed;
        end if;
        if not exists (select from handover.signals where name = a_name and run = any (both_) and not is_consumed) then
            return;
        end if;
    end if;
    insert into handover.signalled (name, run, ended_kind) values (a_name, a_run, a_kind);
end $$;

-- Deals with the signals of a run that has ended or is gone, and starts the next run if a forwarded
-- signal asks for that. The caller has locked the name's row. Returns the number of signals that are
-- newly known to stay unread, or null if another transaction is in the way.
create or replace function handover.settle_signals(a_name text, a_run uuid) returns integer language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    next uuid;
    unread integer;
    stranded integer := 0;
begin
    select run, stage, delete_after is not null as has_ended, previous_run, previous_stage into t from handover.tasks where name = a_name;
    if (t.run = a_run and t.stage = 'cancelled') or (t.previous_run = a_run and t.previous_stage = 'cancelled') then
        perform handover.drop_forwarded(a_name, a_run);
    elsif t.previous_run = a_run then
        update handover.signals set for_run = t.run where name = a_name and run = handover.any_run() and for_run = a_run and not is_consumed;
    end if;
    update handover.signals set is_reported = true where name = a_name and run = a_run and not is_consumed and not is_reported;
    get diagnostics unread = row_count;
    if t.run is distinct from a_run then
        delete from handover.signals where name = a_name and run = a_run;
    end if;
    if not t.has_ended then
        return unread;
    elsif exists (select from handover.signals where name = a_name and run = handover.any_run() and not is_consumed
        and (has_started and for_run = coalesce(t.run, a_run)) is not true) then
        next := handover.new_run_id();
        insert into handover.follow_ups (name, run, kind, args, args_json, nodes)
        select a_name, handover.run_after(t.run, next), next_kind, next_args, next_json, handover.traced_nodes(trace)
        from handover.signals where name = a_name and run = handover.any_run() and not is_consumed
        order by (has_started and for_run = coalesce(t.run, a_run)) is true, number limit 1
        on conflict do nothing;
        select handover.run_after(t.run, run) into next from handover.follow_ups where name = a_name;
        update handover.signals set for_run = next, has_started = true, is_reported = false, read_by = null
        where name = a_name and run = handover.any_run() and not is_consumed;
        if not handover.promote(a_name) then
            raise lock_not_available;
        end if;
        -- The child of a cancelled parent is created as cancelled.
        if exists (select from handover.tasks where name = a_name and run = next and stage = 'cancelled') then
            insert into handover.signalled (name, run) values (a_name, next);
        end if;
    else
        update handover.signals set is_reported = true where name = a_name and run = handover.any_run() and not is_consumed and not is_reported;
        get diagnostics stranded = row_count;
        delete from handover.signals where name = a_name and run = handover.any_run() and is_reported and t.run is null;
    end if;
    return unread + stranded;
exception when lock_not_available then
    return null;
end $$;

-- For users: sends a signal that the name's run reads, or else its next run, which is started with
-- this kind and these args. Returns false if the key repeats. Waits for a transaction that has sent
-- the same key, or is creating the name's first run.
create or replace function handover.signal_or_follow_up(
    name text, signal text, value jsonb default 'null', key text default null, kind text default null, args jsonb default 'null'
) returns boolean language plpgsql as $$
declare
    hash bytea := sha256(convert_to(signal || chr(10) || coalesce(key, gen_random_uuid()::text), 'UTF8'));
    outcome text;
begin
    perform handover.check_name('name', name, 255), handover.check_name('signal', signal, 255), handover.check_name('kind', kind, 64);
    if key = '' then
        raise exception 'handover: the key is empty: pass the id of the event, or no key' using errcode = 'invalid_parameter_value';
    elsif handover.exceeds(null, value, 49152) or handover.exceeds(null, args, 4096) then
        raise exception 'handover: a signal takes 49152 bytes at most and its args 4096, as text and encoded: put the data into a table, and pass its key'
            using errcode = 'invalid_parameter_value';
    end if;
    outcome := handover.forward_signal_3(name, handover.new_run_id(), kind, null, coalesce(args, 'null'),
        ('x' || encode(substr(hash, 1, 8), 'hex'))::bit(64)::bigint, signal, null, coalesce(value, 'null'), null);
    if outcome like 'kind%' then
        raise exception 'handover: the name % has a run of kind %: choose another name', name, substr(outcome, 6) using errcode = 'unique_violation';
    elsif outcome = 'full' then
        raise exception 'handover: the inbox of % is full, at 1000 unread signals or 4 MiB: try again later, and check that the task reads its signals', name
            using errcode = 'HO006';
    end if;
    return outcome = 'stored';
end $$;

-- Deletes rows whose retention has expired. A child that its parent may still ask for is checked
-- again after a quarter of the parent's age, between a minute and a day.
create or replace function handover.delete_expired() returns void language plpgsql as $$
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
    delete from handover.signals where name = any (names) and (is_consumed or name not in (select name from handover.signalled));
end $$;

-- `run`, moved to the millisecond after `earlier` unless it is greater already, or there is no earlier run.
create or replace function handover.run_after(earlier uuid, run uuid) returns uuid language sql immutable as $$
    select case when earlier is null or run > earlier then run else overlay(replace(run::text, '-', '') placing lpad(to_hex(least(
        ('x' || left(replace(earlier::text, '-', ''), 12))::bit(48)::bigint + 1, (1::bigint << 48) - 1)), 12, '0') from 1)::uuid end
$$;

-- Stores a signal for a user's transaction. Returns null for an unknown task.
create or replace function handover.signal_2(a_name text, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text)
returns text language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.require_version_2('signals');
    return (select handover.store_signal(a_name, run, stage, a_id, a_signal, a_value, a_json, handover.trace(a_trace))
        from handover.find_task(a_name) where run is not null);
end $$;

-- The same as `next_version` in the library: only a pause has an odd version.
create or replace function handover.next_version(version bigint, command text) returns bigint language plpgsql as $$
begin
    return (greatest(version, handover.now_us()) | 1) + 1 + (command = 'pause')::integer;
end $$;

-- Gives a command to runs that the caller has locked, and that have not ended. Without a version, each
-- run gets its next one. Returns the number of runs that a transaction keeps from being cancelled.
create or replace function handover.record_commands(
    a_command text, names text[], a_version bigint, retention interval, generation bigint
) returns integer language plpgsql as $$
declare
    unheld text[];
    locked integer := 0;
begin
    -- A version from 2^40 on is a time. See `Summary::paused_for`.
    update handover.tasks
    set paused_ms = coalesce(paused_ms, 0) + greatest(0, coalesce(a_version, handover.now_us()) - command_version) / 1000
    where name = any (names) and command = 'pause' and command_version >> 40 > 0 and a_command <> 'cancel'
        and owner is not null and not (was_claimed_by_poll and lease is null and state is null);
    if a_command = 'pause' then
        with dequeued as (
            update handover.tasks set stage = 'started', paused = true, wake_at = handover.never(), listens = false, awaits = null
            where name = any (names) and stage <> 'started' returning limit_key
        )
        insert into handover.freed (limit_key) select distinct limit_key from dequeued where limit_key is not null;
    elsif a_command = 'resume' then
        perform handover.resume_runs(names);
    else
        -- A repeated write keeps a follow-up that was requested since.
        perform handover.drop_follow_ups(array(select name from handover.tasks
            where name = any (names) and cancelling is not null and coalesce(a_version > command_version, true)));
        select array_agg(name) filter (where not (held and epoch >> 40 = generation)),
            array_agg(name) filter (where held and epoch >> 40 = generation)
        into unheld, names from handover.tasks where name = any (names);
        if unheld is not null then
            -- The stronger lock conflicts with transactions that are fenced or create a child.
            locked := cardinality(unheld);
            unheld := array(select name from handover.tasks where name = any (unheld) for update skip locked);
            locked := locked - cardinality(unheld);
            perform handover.cancel_runs(unheld, retention);
        end if;
        -- A held run ends after its step. Its end cancels the children that are being created now.
        perform handover.drop_follow_ups(array(
            select name from handover.tasks where name = any (names) and cancelling is null and delete_after is null));
    end if;
    with commanded as (
        update handover.tasks
        set command = a_command, command_version = coalesce(a_version, handover.next_version(command_version, a_command)),
            paused = a_command = 'pause' or (paused and a_command <> 'cancel'),
            stays_paused = stays_paused or a_command = 'pause',
            commands = handover.with_command(commands, a_command),
            cancelling = case when a_command = 'cancel' then retention end
        where name = any (names) and delete_after is null returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    if a_command = 'cancel' then
        perform handover.cascade(name, run, retention, case when cardinality(names) = 1 then 50 else 0 end)
        from handover.tasks where name = any (names) and delete_after is null and handover.has_children(name, run);
    end if;
    perform handover.notify();
    return locked;
end $$;

-- Serves one versioned command for a run that the caller has locked, and that has not ended.
-- Returns 'run', 'cancelled' or 'busy'.
create or replace function handover.versioned_command(generation bigint, r handover.request) returns text language plpgsql as $$
declare
    the_command text := case r.op when 'mark_paused' then 'pause' else r.op end;
    version bigint := r.more->>'version';
    t record;
begin
    select keeper, paused, quarantine, cancelling, command, command_version, undo into t from handover.tasks where name = r.name;
    if the_command = 'cancel' then
        if handover.record_commands(the_command, array[r.name], greatest(version, t.command_version), handover.retention(r.more), generation) > 0 then
            return 'busy';
        end if;
        return (select case when delete_after is null then 'run' else stage end from handover.tasks where name = r.name);
    elsif the_command = 'resume' and t.cancelling is not null and t.undo is not null then
        perform handover.retry_undo(r.name) where version > coalesce(t.command_version, 0);
    elsif t.cancelling is not null then
        return 'cancelled';
    elsif version > coalesce(t.command_version, 0) then
        perform handover.record_commands(the_command, array[r.name], version, null, generation);
    elsif the_command = 'pause' and t.paused and t.command is null and t.quarantine is null then
        -- A node of 0.2.0 has paused the run, without a version.
        perform handover.record_commands(the_command, array[r.name], t.command_version, null, generation);
    elsif (the_command = 'pause') <> t.paused and t.keeper is not null then
        -- The cluster may be obeying this outdated command.
        insert into handover.notices (keeper, name, run, is_command) values (t.keeper, r.name, r.run, true);
        perform handover.notify();
    end if;
    return 'run';
end $$;

-- Applies 'cancel', 'retry', 'pause' or 'resume' to the runs that a search has found, in whichever
-- stage each is by now. Counts only the runs that the command changes.
create or replace function handover.command_all(
    op text, retention interval, names text[], runs uuid[], states text[], seen bigint,
    out changed integer, out locked integer, out still_paused text[]
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
set enable_sort = on set enable_bitmapscan = on as $$
declare
    unversioned text[];
    refused integer := 0;
begin
    perform handover.begin_command(seen);
    select array_agg(name) filter (where changes and not is_unversioned), array_agg(name) filter (where changes and is_unversioned),
        count(*) filter (where is_locked), array_agg(name order by name collate "C") filter (where is_unversioned and is_kept)
    into names, unversioned, locked, still_paused
    from (
        select s.name, t.run is null and s.run = (select run from handover.tasks where name = s.name) as is_locked,
            -- Without a command, the run may be parked, and a node would take a resume for leave to lose its state.
            op = 'resume' and command is distinct from 'pause' and quarantine is null as is_unversioned,
            t.run = s.run and left(kind, 9) <> 'handover' || '.' and paused and keeper is not null
                and delete_after is null and cancelling is null as is_kept,
            t.run = s.run and left(kind, 9) <> 'handover' || '.' and case op
                when 'retry' then stage = 'failed' and not handover.has_cancelled_parent(s.name)
                when 'cancel' then (delete_after is null or undo is not null)
                    and (cancelling is null or exists (select from handover.follow_ups where name = s.name))
                else delete_after is null and cancelling is null and case op
                    when 'pause' then not paused
                    when 'resume' then paused and handover.state_of(stage, paused, quarantine, keeper) = s.state
                        and (command = 'pause' or quarantine is not null or keeper is null)
                end
            end as changes
        from unnest(names, runs, states) s (name, run, state) left join lateral (
            select run, kind, stage, paused, quarantine, keeper, delete_after, cancelling, command, undo
            from handover.tasks where name = s.name for no key update skip locked
        ) t on true
    ) judged;
    if unversioned is not null then
        perform handover.resume_runs(unversioned);
    end if;
    if names is not null and op = 'retry' then
        perform handover.retry_runs(names);
    elsif names is not null then
        refused := handover.record_commands(op, names, null, retention, handover.checked_generation(seen));
    end if;
    changed := coalesce(cardinality(names), 0) + coalesce(cardinality(unversioned), 0) - refused;
    locked := locked + refused;
end $$;

-- The commands that a poll reports: of the runs with a notice, of the started runs that it has
-- assigned, and with `again` of all runs that `me` keeps, because an answer may have been lost.
create or replace function handover.commands_for(me text, noticed text[], assigned text[], again boolean)
returns table (command_ text, name_ text, version_ bigint, run_ uuid) language plpgsql as $$
begin
    if again then
        assigned := assigned || array(
            select name::text from handover.tasks where stage = 'started' and wake_at is null and keeper = me and command is not null);
    end if;
    return query
    select coalesce(t.command, 'resume'), t.name collate "default", t.command_version, t.run
    from (select name, bool_or(has_notice) as has_notice from (
        select unnest(noticed), true union all select unnest(assigned), false) n (name, has_notice) group by name) n,
        lateral (select * from handover.tasks where name = n.name collate "C" limit 1) t
    where t.delete_after is null and t.command_version is not null and (t.command is not null or (n.has_notice and not t.paused));
end $$;

-- Makes `me` a waiter of each run or follow-up. The outcome is 'open', 'ended' or 'busy'.
create or replace function handover.watch(me text, names text[], runs uuid[]) returns table (at bigint, outcome text)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    was_due boolean;
begin
    perform set_config('synchronous_commit', 'off', true);
    -- The lock orders the new waiter before or after the run's end.
    with watched as (
        update handover.tasks set waiters = array_append(case when cardinality(waiters) < 8 then waiters
            else array(select w from unnest(waiters) w where w = (select session from handover.sessions where session = w)) end, me)
        where name = any (array(
            select name from handover.tasks where name = any (names) and delete_after is null and (me = any (waiters)) is not true
            for no key update skip locked))
        returning stage = 'ready' or wake_at <= now() as is_due
    )
    select bool_or(is_due) into was_due from watched;
    -- A poll may have skipped the locked rows.
    perform handover.notify() where was_due;
    return query
    select q.number, case
        when case when t.run = q.run then t.delete_after is not null
            else q.run is distinct from (select run from handover.follow_ups where name = q.name) end then 'ended'
        when t.delete_after is null and me = any (t.waiters) then 'open'
        else 'busy' end
    from unnest(names, runs) with ordinality q (name, run, number)
        left join lateral (select run, delete_after, waiters from handover.tasks where name = q.name limit 1) t on true
    order by q.number;
end $$;

-- Leaves a notice for each waiter of these names.
create or replace function handover.tell_waiters(names text[]) returns void language plpgsql as $$
begin
    insert into handover.notices (keeper, name, run)
    select handover.waiter(unnest(waiters)), name, run from handover.tasks where name = any (names);
    if found then
        perform handover.notify();
    end if;
end $$;

-- Fetches the notices that a session has got as a waiter.
create or replace function handover.fetch_ends(me text) returns setof text language plpgsql as $$
begin
    return query
    delete from handover.notices where keeper = handover.waiter(me) and ctid = any (array(
        select ctid from handover.notices where keeper = handover.waiter(me) for update skip locked))
    returning name collate "default";
end $$;

-- Adds a revision to a row's `crashed_revisions`, which keeps the last eight.
create or replace function handover.with_revision(revisions text[], revision text) returns text[] language plpgsql immutable as $$
begin
    revisions := array_remove(revisions, coalesce(revision, '')) || coalesce(revision, '');
    return revisions[greatest(1, cardinality(revisions) - 7):];
end $$;

-- Serves 'claim'. The lock conflicts with fenced transactions, and keeps them out.
create or replace function handover.claim(me text, generation bigint, requests handover.request[])
returns setof handover.reply language plpgsql as $$
declare
    t record;
    reply handover.reply;
    -- The store cannot have forgotten a later claim than the last one that it knows.
    same_generation boolean;
    is_repeated boolean;
    offer_is_current boolean;
    -- The cluster did not know the run, so only the store can count its crashes.
    is_fresh boolean;
    is_paused boolean;
    the_deaths integer;
    the_quarantine text;
    the_revisions text[];
    names text[];
    leases bigint[];
    epochs bigint[];
    all_deaths integer[];
    revisions text[];
    accepted_offers boolean[];
    began timestamptz := clock_timestamp();
    cancelled text[];
begin
    for t in
        select r as request, r.at, r.name, r.run = row_.run as is_locked, r.lease as new_lease, r.more, row_.*,
            (r.more->>'offer_seq')::bigint as offer_seq, r.more->>'offer_writer' as offer_writer,
            (r.more->>'offer_lease')::bigint as offer_lease
        from unnest(requests) r left join lateral (
            select run, stage, owner, lease, epoch, held, paused, deaths, seq, state, output, error, delete_after, cancelling,
                offer_epoch, command, quarantine, revision, crashed_revisions, stays_paused, is_waiting, undo
            from handover.tasks where name = r.name for update skip locked
        ) row_ on true
    loop
        reply := (t.at, null, null, null, null, null, null, null);
        same_generation := coalesce(t.epoch >> 40 = generation, false);
        is_repeated := coalesce(same_generation and t.owner = me and t.lease = t.new_lease, false);
        is_fresh := (t.more->>'fresh')::boolean and not is_repeated;
        if t.is_locked is not true then
            reply.answer := handover.refusal(t.request);
        -- To assemble the deltas of a whole batch could take longer than the node waits.
        elsif octet_length(t.state) = 0 and clock_timestamp() > began + interval '1 second' then
            reply.answer := 'busy';
        elsif t.delete_after is not null and (t.stage = 'failed' and (t.more->>'revives')::boolean) is not true then
            reply := (t.at, t.stage, null, t.error, null, t.seq, handover.whole_state(t.name, t.state), t.output);
        elsif (case when t.owner = me then same_generation and t.lease > t.new_lease
            else t.held and t.owner is distinct from t.more->>'over' end) then
            reply.answer := 'held';
            reply.text_ := t.owner;
        elsif t.cancelling is not null and t.undo is null then
            cancelled := cancelled || t.name::text;
            reply.answer := 'cancelled';
        else
            is_paused := t.paused;
            the_quarantine := t.quarantine;
            the_revisions := coalesce(t.crashed_revisions, case when t.quarantine is not null then array[''] end);
            -- An older release has named no revision, so its quarantine holds for the first one that meets it.
            if is_fresh and t.quarantine is not null and the_revisions[cardinality(the_revisions)] = '' then
                the_revisions := handover.with_revision(the_revisions, t.more->>'revision');
            end if;
            the_deaths := case when not is_fresh or t.paused or t.lease is null then t.deaths when t.is_waiting then 0 else t.deaths + 1 end;
            if is_fresh and the_deaths >= (t.more->>'max_deaths')::integer then
                t.stays_paused := t.paused and (t.quarantine is null or t.stays_paused);
                is_paused := true;
                the_quarantine := format('its nodes died %s times in a row before its next checkpoint', t.more->>'max_deaths');
                the_revisions := handover.with_revision(the_revisions, t.revision);
            end if;
            -- Another revision may have the fix. A cluster that knows the run has its own rules for a quarantine.
            if the_quarantine is not null and not (is_fresh and coalesce(t.more->>'revision', '') = any (the_revisions)) then
                is_paused := is_paused and t.stays_paused;
                the_quarantine := null;
                the_deaths := case when is_fresh then 0 else the_deaths end;
            end if;
            if t.command = 'pause' and not is_repeated then
                -- The claimant keeps the paused task, so the resume must reach it.
                update handover.tasks
                set keeper = case when wake_at is null and not held then me else keeper end, quarantine = the_quarantine, deaths = the_deaths,
                    crashed_revisions = the_revisions
                where name = t.name;
                reply.answer := 'paused';
            elsif is_fresh and is_paused then
                update handover.tasks
                set paused = true, deaths = 0, quarantine = the_quarantine, crashed_revisions = the_revisions, stays_paused = t.stays_paused
                where name = t.name;
                reply.answer := 'paused';
            end if;
            if reply.answer = 'paused' then
                return next reply;
                continue;
            end if;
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
            revisions := revisions || (t.more->>'revision');
            if the_revisions is distinct from t.crashed_revisions then
                update handover.tasks set crashed_revisions = the_revisions where name = t.name;
            end if;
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
                else (t.at, 'holds_from', reply.epoch, null, null, t.seq, handover.whole_state(t.name, t.state), null)::handover.reply end;
            -- Not after one crash, because the count also rises when all nodes restart cleanly.
            reply.text_ := case when the_deaths > 1 then 'suspect' end;
        end if;
        return next reply;
    end loop;
    if names is not null then
        update handover.tasks row_
        set stage = 'started', keeper = me, owner = me, lease = c.lease, epoch = c.epoch, deaths = c.deaths,
            revision = c.revision, is_waiting = false,
            -- A claim of a run that sleeps, or waits for its retry, may be a delayed one. The run then
            -- counts as held only from its next write, so that a poll with `again` recovers it.
            held = row_.wake_at is null and (row_.stage = 'started' or not row_.retried),
            offer_epoch = case when c.has_offer then c.epoch else row_.offer_epoch end,
            paused = row_.command is not distinct from 'pause', command = nullif(row_.command, 'resume'),
            quarantine = null, retried = false, wake_at = null, error = null, delete_after = null, ended_ms = null
        from unnest(names, leases, epochs, all_deaths, revisions, accepted_offers) c (name, lease, epoch, deaths, revision, has_offer)
        where row_.name = any (names) and row_.name = c.name collate "C";
    end if;
    if cancelled is not null then
        perform handover.obey_cancellations(me, cancelled);
    end if;
end $$;

-- Serves the requests of a run's holder: 'keep', 'release', 'sleep', and the three ends.
create or replace function handover.checkpoint(me text, generation bigint, requests handover.request[], states bytea[], data bytea[])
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
    has_begun_undo boolean := false;
begin
    -- Only an end conflicts with fenced transactions, and keeps them out.
    for t in
        select q as request, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling, command, undo
            from handover.tasks where name = q.name for no key update skip locked
        ) row_ on true where q.op in ('keep', 'release', 'sleep')
        union all
        select q, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling, command, undo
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
            -- A claim after a sleep, or a delayed one, may have the same lease as the claim before.
            when is_owner then r.epoch >> 40 = generation and r.epoch < t.epoch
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
                r.seq := case when r.seq >= t.seq and r.op <> 'finished' then r.seq end;
                if r.seq is not null and r.more ? 'delta' then
                    states[r.at] := handover.store_delta(r.name, r.more->'delta', states[r.at]);
                    if states[r.at] is null then
                        reply.answer := 'no_base';
                        return next reply;
                        continue;
                    end if;
                end if;
                -- An older node does not name the stage of the state that it writes back.
                if r.seq is not null and r.more ? 'undo' then
                    t.undo := r.more->>'undo';
                    has_begun_undo := has_begun_undo or (t.undo <> 'pending' and t.cancelling is null);
                end if;
                if r.op = 'sleep' and r.more->'signals' <> '[]' and handover.has_signal(r.name, r.run, handover.texts(r.more->'signals')) then
                    r.more := r.more || '{"delay_s": 0}';
                end if;
                -- A mere question writes nothing, nor does an end that handover.finish writes.
                if not (is_owner and t.held and r.seq is null and (is_end or (r.op = 'keep' and r.more is null))) then
                    kept := kept || r;
                end if;
            end if;
            if r.op = 'cancelled' then
                cancelled := cancelled || r;
                reply.answer := 'cancelled';
            -- A failure must not undo a cancel: a retry would continue the run.
            elsif r.op = 'finished' or (is_end and (t.cancelling is null or t.undo = 'done')) then
                ended := ended || r;
                reply := (r.at, r.op, null, r.more->>'error', null, null, null, data[r.at]);
            elsif r.op <> 'keep' and t.cancelling is not null and t.undo is null then
                obeyed := obeyed || r.name::text;
                reply.answer := 'cancelled';
            else
                -- A command in the answer makes the node poll at once.
                reply := (r.at, 'holds', r.epoch, case when r.op = 'keep' then nullif(t.command, 'resume') end, null, null, null, null);
                sleeps_briefly := sleeps_briefly or (r.op = 'sleep' and (t.cancelling is not null or (r.more->>'delay_s')::float8 < 2));
            end if;
        end if;
        return next reply;
    end loop;
    if kept is not null then
        update handover.tasks row_
        set stage = 'started', owner = me, epoch = k.epoch, held = k.op not in ('release', 'sleep'), retried = false,
            keeper = case when k.op <> 'sleep' then me end,
            -- A poll's claim that goes back without a state must not count as a crash.
            lease = case when k.op = 'sleep' then null
                when k.op = 'release' and k.lease = 0 and row_.was_claimed_by_poll and k.seq is null and row_.state is null then null
                else k.lease end,
            wake_at = case when k.op <> 'sleep' then null when row_.cancelling is not null then 'epoch'
                else clock_timestamp() + (k.more->>'delay_s')::float8 * interval '1 second' end,
            undo = coalesce(case when k.seq is not null then k.more->>'undo' end, row_.undo),
            listens = k.op = 'sleep' and (k.more->>'listens')::boolean,
            awaits = case when k.op = 'sleep' and k.more->'signals' <> '[]' then handover.texts(k.more->'signals') end,
            error = case when k.op = 'sleep' then k.more->>'error' end,
            deaths = case when k.op in ('release', 'sleep') or k.seq > row_.seq then 0 else row_.deaths end,
            crashed_revisions = case when k.seq > row_.seq and row_.quarantine is null then null else row_.crashed_revisions end,
            is_waiting = coalesce((k.more->>'waiting')::boolean, row_.is_waiting),
            seq = coalesce(k.seq, row_.seq), state = case when k.seq is null then row_.state else states[k.at] end
        from unnest(kept) k
        where row_.name = any (array(select name from unnest(kept))) and row_.name = k.name;
        -- A run that has begun to undo by itself keeps its follow-up, and its end names the retention.
        if has_begun_undo then
            update handover.tasks set cancelling = interval '7 days', paused = false, command = null
            where name = any (array(select name from unnest(kept))) and undo <> 'pending' and cancelling is null;
        end if;
    end if;
    if ended is not null then
        perform handover.finish(array_agg(name), array_agg(op), array_agg(data[at]), array_agg(more->>'error'),
            array_agg(handover.retention(more)))
        from unnest(ended);
        perform handover.close_inboxes(array(select name::text from unnest(ended)));
        -- A finished run keeps its last progress, and a flow its record, in the place of its state.
        if exists (select from unnest(ended) e where e.op = 'finished' and states[e.at] is not null) then
            update handover.tasks row_ set state = states[e.at] from unnest(ended) e
            where row_.name = any (array(select name from unnest(ended))) and row_.name = e.name
                and e.op = 'finished' and states[e.at] is not null;
        end if;
    end if;
    if obeyed is not null then
        perform handover.obey_cancellations(me, obeyed);
    end if;
    foreach r in array coalesce(cancelled, '{}') loop
        if (select delete_after is null from handover.tasks where name = r.name) then
            -- Only the holder ends a run with undos. If another node has ended it in gossip, it starts again.
            update handover.tasks
            set undo = case when r.lease is null then undo end, retried = true, keeper = case when held then keeper end
            where name = r.name and undo is not null;
            perform handover.cancel_run(r.name, r.run, handover.retention(r.more), case when r.lease is not null then me end);
        end if;
    end loop;
    -- The nodes learn of a later wake time from their next heartbeat.
    if sleeps_briefly then
        perform handover.notify();
    end if;
end $$;

-- A live session of a release before 0.3.0.
create or replace function handover.older_session() returns text
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
    return (select min(session) from handover.sessions where polled_2_at > clock_timestamp() - interval '10 seconds');
end $$;

-- Counts a heartbeat, and lists the heartbeats of all sessions and keepers.
create or replace function handover.beat(me text, version integer) returns table (session_ text, beat_ bigint) language plpgsql as $$
declare
    s record;
    low text collate "C" := '';
begin
    insert into handover.sessions as own (session, beat, beat_at, polled_1_at, polled_2_at)
    values (me, 1, now(), case when version = 1 then now() end, case when version <= 2 then now() end)
    on conflict (session) do update set beat = own.beat + 1, beat_at = now(), polled_1_at = excluded.polled_1_at, polled_2_at = excluded.polled_2_at;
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

-- The counts for nodes that know only version 2.
create or replace function handover.counts(stages text[] default '{later,blocked,ready,started,paused,quarantined,failed,cancelled,finished}')
returns table (
    stage text, has_expired boolean, kind text, is_attached boolean, runs bigint, sleeping bigint, blocked bigint, due_since_ms bigint
) language sql as $$
    select c.stage, c.has_expired, c.kind, c.is_attached, c.runs, c.sleeping, c.blocked, c.due_since_ms from handover.counts_3(stages) c
$$;

-- To be called once after a restore from a dump, before nodes connect. The same dump may be restored again, and only the
-- clock tells the two apart.
create or replace function handover.restored() returns void language sql as $$
    select setval('handover.epochs',
        greatest(nextval('handover.epochs'), (extract(epoch from clock_timestamp() - '2026-01-01Z') * 250)::bigint));
    select handover.restore_meta(0), handover.catch_up_sequences();
    update handover.meta set generation_offset = generation_offset + 1000
$$;

-- For users: for a server whose timeline stays the same in a failover. Each start of the server
-- then begins a new generation.
create or replace function handover.ignore_timeline() returns void language sql as $$
    select handover.restore_meta(0);
    update handover.meta set ignores_timeline = true
$$;

-- For users: admits nodes with this cluster name from now on, and no others.
create or replace function handover.rename_cluster(name text) returns void language sql as $$
    select handover.restore_meta(0);
    update handover.meta set cluster = name
$$;

create or replace function handover.is_serializable() returns boolean language sql stable as $$
    select current_setting('transaction_isolation') = 'serializable'
$$;

-- The `wake_at` of a run that was paused in the queue. Such a run has the stage 'started', so that
-- listings show it as paused, but does not count against its limit.
create or replace function handover.never() returns timestamptz language sql immutable as $$
    select timestamptz '9999-01-01Z'
$$;

-- The value of notices.keeper under which a session gets the ends that it watches.
create or replace function handover.waiter(session text) returns text language sql immutable as $$
    select 'waiter ' || session
$$;

-- Makes `me` the keeper of waiting runs. For a kind with an entry in `floors`, the search begins at
-- that number, and covers only the priority in `priorities`: see poll_3. It also claims up to
-- `claims` runs of each kind, with the lease 0: see `Ledger::assign_and_claim`.
create or replace function handover.take_3(
    me text, room integer, kinds text[], rooms integer[], takes_large boolean, priorities integer[], floors bigint[],
    claims integer[], a_revision text, generation bigint, generation_ms bigint,
    out names text[], out has_more boolean, out has_claimed boolean
) language plpgsql as $$
declare
    next record;
    chosen text[];
    chosen_keys text[];
    claimed text[];
    -- The number of started runs for each key, with the chosen runs.
    counts jsonb := '{}';
    started bigint;
    has_controls boolean;
    may_be_held_back boolean;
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
        claimed := '{}';
        full_kind := null;
        for next in
            select c.*, k.at from unnest(kinds, rooms, priorities, floors) with ordinality k (kind, free, priority, floor, at),
                lateral (
                    select * from (
                        select name, priority, number, limit_key, limit_max, run, queued_ms,
                            owner is null and command_version is null and not (paused or retried) as is_new
                        from handover.tasks t
                        where k.floor is null and t.stage = 'ready' and t.kind = k.kind and (takes_large or not is_large)
                        order by priority desc, number limit least(k.free, room) for no key update skip locked
                    ) from_head
                    union all
                    select * from (
                        select name, priority, number, limit_key, limit_max, run, queued_ms,
                            owner is null and command_version is null and not (paused or retried) as is_new
                        from handover.tasks t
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
                    may_be_held_back := (select max(unblock_us) from handover.start_turns) is not null;
                end if;
                started := (counts->>next.limit_key)::bigint;
                if started is null and next.limit_max < handover.no_limit() then
                    started := handover.started_with(next.limit_key) + cardinality(array_positions(chosen_keys, next.limit_key));
                end if;
                may_start := coalesce(started < next.limit_max, true);
                if may_start and may_be_held_back then
                    may_start := handover.held_back_until(kinds[next.at], next.limit_key) <= handover.now_us();
                end if;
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
            -- A failover may have lost the claim of an older run, whose node still runs it.
            elsif claims[next.at] > 0 and next.is_new and least(next.queued_ms, handover.time_ms(null, next.run)) > coalesce(generation_ms, 0) then
                claimed := claimed || next.name::text;
                claims[next.at] := claims[next.at] - 1;
            end if;
            chosen := chosen || next.name::text;
            rooms[next.at] := rooms[next.at] - 1;
        end loop;
        names := names || chosen;
        room := room - cardinality(chosen);
        -- The lock of the limits must not wait for a disk or a standby, so such a poll claims nothing.
        if claimed <> '{}' and has_controls is null then
            update handover.tasks
            set stage = 'started', keeper = me, owner = me, lease = 0, epoch = (generation << 40) + nextval('handover.epochs'),
                held = true, revision = a_revision, was_claimed_by_poll = true
            where name = any (claimed);
            has_claimed := true;
            exit when claimed = chosen;
            chosen := array(select unnest(chosen) except select unnest(claimed));
        end if;
        if chosen <> '{}' then
            update handover.tasks set stage = 'started', keeper = me where name = any (chosen);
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

-- Takes from `me` the runs that it keeps and does not hold: all of them, or else those whose rows were
-- locked at the last call. A poll waits for no row, so a notice remembers each locked one.
create or replace function handover.release_unheld(me text, generation bigint, of_all boolean) returns void language plpgsql as $$
declare
    recipient text := 'release ' || me;
    names text[];
begin
    with skipped as (
        delete from handover.notices where keeper = recipient and ctid = any (array(
            select ctid from handover.notices where keeper = recipient for update skip locked))
        returning name
    )
    select array_agg(name) into names from skipped;
    if not of_all and names is null then
        return;
    end if;
    with unheld as (
        select name, run from handover.tasks
        where stage = 'started' and wake_at is null and keeper = me and not (held and epoch >> 40 = generation)
            and (of_all or name in (select unnest(names)))
    ), released as (
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks
            where stage = 'started' and wake_at is null and keeper = me and not (held and epoch >> 40 = generation)
                and (of_all or name in (select unnest(names)))
            for no key update skip locked))
        returning name, run
    )
    insert into handover.notices (keeper, name, run)
    select recipient, name, run from (table unheld except table released) locked;
end $$;

-- Serves a poll of a node that knows this version of the schema. The rows, by `what`:
--   'generation'  number_
--   'controls'    number_ is the version of the controls
--   'beat'        text_ is the session, number_ its counter
--   'cancelled'   text_ is the name, with run_
--   'pause', 'resume' or 'cancel'   a command for the run text_ with run_; number_ is its version
--   'clock'       number_ is the Unix time in microseconds
--   'ended'       text_ is a name that this node watches
--   'signalled'   text_ is the name
--   'unawaited'   text_ is a sleeper that has received a signal for which it did not wait
--   'unread'      text_ is a name whose run, of kind_, has ended with number_ unread signals
--   'claim'       text_ is the name, with run_ and epoch_, of a run that an earlier poll has claimed
--   'next'        number_ is the milliseconds until the next poll
--   'skipped'     number_ is the dead index entries that the search for ready runs has read
--   'run'         text_ is the name, number_ its place in the queue, with all other columns; epoch_ is
--                 null unless this poll has claimed the run
-- While an old snapshot prevents vacuum, every started run leaves a dead entry at the head of the
-- queue. A node that has read many of them passes `priorities` and `floors` for a while, to continue
-- where it stopped.
create or replace function handover.poll_3(
    me text, beats boolean, evict text[], again boolean, room integer, kinds text[], rooms integer[],
    priorities integer[], floors bigint[], version integer, seen bigint, claims integer[], a_revision text
) returns table (
    what text, text_ text, number_ bigint, run_ uuid, kind_ text, args_ bytea, json_ text, nodes_ bytea, priority_ integer, retried_ boolean,
    key_ text, waited_ms_ bigint, epoch_ bigint
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    generation bigint;
    generation_ms bigint;
    durability text := current_setting('synchronous_commit');
    has_claimed boolean;
    has_blocked_keys boolean;
    names text[] := '{}';
    had_room boolean := room > 0;
    resumed record;
    resumed_count integer;
    paused_kinds text[];
    taken record;
    promoted integer;
    has_chores boolean;
    has_notices boolean;
    is_command boolean;
    commanded text[];
    has_signals boolean;
    has_ends boolean;
    first_later timestamptz;
    has_more boolean := false;
    next_ms bigint := handover.until_skipped_work();
    entries bigint;
begin
    -- Only a claim has to outlast a crash.
    perform set_config('synchronous_commit', 'off', true);
    generation := handover.checked_generation(seen);
    what := 'generation';
    number_ := generation;
    return next;
    -- One statement finds the usual case, in which there is none of this to do.
    select (select min(id) from handover.chores) is not null, exists (select from handover.notices where keeper = me),
        (select min(id) from handover.signalled) is not null, m.controls_version, m.generation_ms,
        array(select name from handover.controls where topic = 'paused_kind'),
        exists (select from handover.notices where keeper = handover.waiter(me))
    into has_chores, has_notices, has_signals, number_, generation_ms, paused_kinds, has_ends from handover.meta m;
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
        perform handover.note_kinds(me, kinds, rooms), handover.delete_expired();
    end if;
    if evict <> '{}' then
        delete from handover.sessions
        where session in (select session from handover.sessions where session = any (evict) for update skip locked);
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks where stage = 'started' and wake_at is null and keeper = any (evict)
            for no key update skip locked));
        -- Nodes without a link to the session have no other way to learn that its runs are free.
        perform handover.notify() where found;
    end if;
    if again or beats then
        perform handover.release_unheld(me, generation, again);
    end if;
    if again then
        what := 'claim';
        for text_, run_, epoch_ in
            select name, run, epoch from handover.tasks
            where claims is not null and stage = 'started' and wake_at is null and keeper = me and held and lease = 0 and state is null
        loop
            return next;
        end loop;
    end if;
    -- A chore may have left a notice.
    if has_notices or has_chores then
        what := 'cancelled';
        for text_, run_, is_command in
            delete from handover.notices n where keeper = me and ctid = any (array(
                select ctid from handover.notices where keeper = me for update skip locked))
            returning name, run, n.is_command
        loop
            if is_command then
                commanded := commanded || text_;
            else
                return next;
            end if;
        end loop;
        -- An older node reads no commands, but stops a run that has ended.
        if version < 3 and commanded is not null then
            perform handover.obey_cancellations(null, array(
                select name from handover.tasks where name = any (commanded) and command = 'cancel' and undo is null for update skip locked));
            -- The next poll tries the locked rows again.
            insert into handover.notices (keeper, name, run, is_command)
            select me, name, run, true from handover.tasks where name = any (commanded) and command = 'cancel' and keeper = me
                and undo is null;
        end if;
    end if;
    if has_ends or has_chores then
        what := 'ended';
        for text_ in select handover.fetch_ends(me) loop
            return next;
        end loop;
    end if;
    if has_signals then
        for what, text_, number_, kind_ in select * from handover.deliver_signals_3(me, kinds) loop
            if what = 'next' then
                next_ms := least(next_ms, number_);
            else
                return next;
            end if;
        end loop;
    end if;

    what := 'woken';
    if version > 1 and 0 = any (rooms) then
        -- Sleepers wait for a slot on a full node, because its tasks may never end. 64 is MAX_WOKEN.
        for text_ in
            select c.name from unnest(kinds, rooms) k (kind, free), lateral (
                select name from handover.tasks t
                where wake_at <= case when k.kind = any (paused_kinds) then 'epoch' else now() end and t.kind = k.kind
                    and (version > 2 or undo is null)
                order by wake_at limit 64 for no key update skip locked
            ) c where k.free = 0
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
                        and (version > 2 or undo is null)
                    limit least(k.free, room) for no key update skip locked
                ) orphans
                union all
                select * from (
                    select name, wake_at from handover.tasks t
                    where wake_at <= case when k.kind = any (paused_kinds) then 'epoch' else now() end and t.kind = k.kind
                        and (version > 1 or not is_large) and (version > 2 or undo is null)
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
        has_blocked_keys := handover.unblock();
        has_more := has_more or has_blocked_keys is true;
    end if;
    if room > 0 then
        for at in 1 .. cardinality(kinds) loop
            if kinds[at] = any (paused_kinds) then
                rooms[at] := 0;
            end if;
        end loop;
        entries := pg_stat_get_xact_tuples_returned('handover.tasks_ready'::regclass)
            - pg_stat_get_xact_tuples_fetched('handover.tasks_ready'::regclass);
        taken := handover.take_3(me, room, kinds, rooms, version > 1, priorities, floors,
            case when has_blocked_keys is null then claims end, a_revision, generation, generation_ms);
        has_claimed := taken.has_claimed;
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
    if version > 2 then
        if commanded is not null or resumed_count > 0 or again then
            for what, text_, number_, run_ in select * from handover.commands_for(me, commanded, names[:resumed_count], again) loop
                return next;
            end loop;
        end if;
        what := 'clock';
        number_ := handover.now_us();
        return next;
    end if;
    if has_claimed then
        -- An epoch that a crash of the server took back would be given twice.
        perform set_config('synchronous_commit', case when durability = 'off' then 'local' else durability end, true);
    end if;
    return query
    select 'run', t.name collate "default", case when t.owner is null or (n.at > resumed_count and t.held) then t.number end, t.run, t.kind collate "default",
        case when not t.is_large then t.args end, case when not t.is_large then t.args_json::text end, t.nodes, t.priority, t.retried,
        t.limit_key collate "default",
        case when n.at > resumed_count then greatest(0, handover.unix_ms(clock_timestamp()) - handover.due_ms(t.queued_ms, t.run, t.not_before)) end,
        case when n.at > resumed_count and t.held and has_claimed then t.epoch end
    from unnest(names) with ordinality n (name, at),
        lateral (select * from handover.tasks t where t.name = n.name collate "C" limit 1) t
    order by n.at;
end $$;

-- Serves each request in which a holder finishes a run that has no key and no waiter, and returns
-- their positions in the batch. The result is that of handover.checkpoint, in about half the time.
create or replace function handover.finish_plain_runs(
    me text, generation bigint, ops text[], names text[], runs uuid[], leases bigint[], epochs bigint[],
    states bytea[], outputs bytea[], more text[]
) returns integer[] language plpgsql as $$
declare
    positions integer[];
    ended text[];
begin
    with rows_ as (
        update handover.tasks t
        set stage = 'finished', output = e.output, state = e.state, error = null, dismissed = false, keeper = null, held = false,
            undo = null, delete_after = clock_timestamp() + handover.retention(e.more_::jsonb),
            quarantine = null, cancelling = null, command = null, ended_ms = handover.unix_ms(clock_timestamp())
        from (
            select w.*, row_.ctid as place
            from unnest(ops, names, runs, leases, epochs, states, outputs, more) with ordinality w (op, name, run, lease, epoch, state, output, more_, at),
                lateral (
                    select ctid from handover.tasks r
                    where r.name = w.name collate "C" and (r.run, r.owner, r.lease, r.epoch) = (w.run, me, w.lease, w.epoch)
                        and r.held and r.delete_after is null and r.limit_key is null and r.waiters is null
                    for update skip locked
                ) row_
            where w.op = 'finished' and w.epoch >> 40 = generation offset 0
        ) e
        where t.ctid = e.place
        returning e.at, e.name
    )
    select array_agg(at), array_agg(name) into positions, ended from rows_;
    -- With a new snapshot, which has all that was committed before the rows were locked.
    insert into handover.chores (what, name) select 'follow_up', name from handover.follow_ups where name = any (ended);
    perform handover.close_inboxes(ended);
    return positions;
end $$;

-- The same for runs that have finished or failed. Few have signals, so one search serves them all.
create or replace function handover.close_inboxes(names text[]) returns void language plpgsql as $$
begin
    perform handover.close_inbox(t.name, t.run, t.kind, false, t.owner || '/' || t.lease)
    from unnest(array(select distinct name from handover.signals where name = any (names) and not is_consumed)) s (name),
        lateral (select name, run, kind, owner, lease from handover.tasks where name = s.name collate "C" limit 1) t;
end $$;

-- Runs when a run is cancelled, by whichever route. The role that cancels may have no right to signals.
create or replace function handover.close_cancelled_inbox() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.close_inbox(new.name, new.run, new.kind, true, new.owner || '/' || new.lease);
    return null;
end $$;

-- The entry point for a batch. Here and in poll_3 each statement is planned once. A plan from the
-- time of an empty table must use the indexes too.
create or replace function handover.write_2(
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
    finished integer[];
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
    if 'finished' = any (ops) then
        finished := handover.finish_plain_runs(me, generation, ops, names, runs, leases, epochs, states, data, more);
        if cardinality(finished) = cardinality(ops) then
            return query select 'finished', null::bigint, null, null::uuid, null::bigint, null::bytea, unnest(data);
            return;
        end if;
    end if;
    select
        array_agg(r) filter (where op in ('enqueue', 'start')
            or (op = 'claim' and w.run is distinct from (select t.run from handover.tasks t where t.name = w.name collate "C"))),
        array_agg(r) filter (where op = 'claim'),
        array_agg(r) filter (where op in ('keep', 'release', 'sleep', 'finished', 'failed', 'cancelled')),
        array_agg(r) filter (where op in ('pause', 'wake', 'mark_paused', 'resume', 'cancel', 'retry', 'signal', 'consume'))
    into creates, claims, checkpoints, commands
    from unnest(ops, names, runs, leases, epochs, seqs, more) with ordinality w (op, name, run, lease, epoch, seq, more_, at),
        lateral (select (at, op, name, w.run, lease, w.epoch, w.seq, more_::jsonb)::handover.request offset 0) made (r)
    where (at = any (finished)) is not true;
    if creates is not null then
        created := handover.create_runs(me, creates, data, nodes);
        claims := (select array_agg(c) from unnest(claims) c
            where c.at <> all (array(select at from unnest(created) m where m.answer = 'busy')));
    end if;
    return query
    select r.answer, r.epoch, r.text_, r.run, r.seq, r.state, r.output from (
        select * from unnest(created) m where ops[m.at] <> 'claim' or m.answer = 'busy'
        union all
        select at, 'finished', null, null, null, null, null, data[at] from unnest(finished) at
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

---------------------------------------------------------------------------------------------------
-- Triggers

create constraint trigger check_fence after insert on handover.fences initially deferred
    for each row when (new.revoked_by is null) execute function handover.check_fence();
alter table handover.fences enable always trigger check_fence;

create trigger drop_replaced_deltas after update of state on handover.tasks for each row
    when (octet_length(old.state) = 0 and octet_length(new.state) is distinct from 0) execute function handover.drop_deltas();
create trigger drop_deleted_deltas after delete on handover.tasks for each row
    when (octet_length(old.state) = 0) execute function handover.drop_deltas();
create trigger drop_all_deltas after truncate on handover.tasks execute function handover.drop_deltas();

create trigger close_cancelled_inbox after update of delete_after on handover.tasks
    for each row when (new.stage = 'cancelled' and old.delete_after is null) execute function handover.close_cancelled_inbox();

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
            select grantee, 'state SELECT' from held where column_ = 'state' and privilege = 'SELECT'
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
            -- Whoever may read, write or delete a state may do the same with its deltas.
            ('SELECT', 'select on handover.deltas'),
            ('state SELECT', 'select on handover.deltas'),
            ('UPDATE', 'select (name), insert, delete on handover.deltas'),
            ('DELETE', 'select (name), delete on handover.deltas'),
            ('TRUNCATE', 'delete, truncate on handover.deltas'),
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
            and (runs_nodes or proname not in ('follow_up', 'signal', 'signal_or_follow_up', 'set_trace', 'ignore_timeline', 'rename_cluster'))
        group by grantee
    loop
        execute format('grant execute on function %s to %s', right_.functions, right_.role);
    end loop;
end $$;

---------------------------------------------------------------------------------------------------
-- The version

insert into handover.meta default values on conflict (only_row) do update set version = 3;
