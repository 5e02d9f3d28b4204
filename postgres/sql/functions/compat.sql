-- Functions for nodes that know only version 1 of the schema.

create or replace function handover.require_version_2(feature text) returns void language plpgsql as $$
declare
    old_session text := (select min(session) from handover.sessions where polled_1_at > clock_timestamp() - interval '10 seconds');
begin
    if old_session is not null then
        raise exception 'handover: % need version 2 of the schema on every node, and the session % knows only version 1: finish the deploy first',
            feature, old_session using errcode = 'feature_not_supported';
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

-- Here and in poll_1 each statement is planned once. A plan from the time of an empty table must use the indexes too.
create or replace function handover.write_1(
    me text, ops text[], names text[], runs uuid[], leases bigint[], epochs bigint[], seqs bigint[],
    states bytea[], data bytea[], nodes bytea[], more text[]
) returns table (answer text, epoch bigint, text_ text, run uuid, seq bigint, state bytea, output bytea)
language plpgsql as $$
begin
    return query select * from handover.write_2(me, ops, names, runs, leases, epochs, seqs, states, data, nodes, more, 0);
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

-- A call of version 1's poll_1 that waited for this migration still calls this.
create or replace function handover.take_1(me text, room integer, kinds text[], rooms integer[], out names text[], out has_more boolean)
language sql as $$
    select * from handover.take(me, room, kinds, rooms, false, null, null)
$$;

-- Rows: ('generation', number), ('beat', session, number), ('run', …), and ('next', milliseconds).
create or replace function handover.poll_1(me text, beats boolean, evict text[], again boolean, room integer, kinds text[], rooms integer[])
returns table (what text, text_ text, number_ bigint, run_ uuid, kind_ text, args_ bytea, json_ text, nodes_ bytea)
language plpgsql as $$
begin
    return query
    select p.what, p.text_, p.number_, p.run_, p.kind_, p.args_, p.json_, p.nodes_
    from handover.poll_2(me, beats, evict, again, room, kinds, rooms, null, null, 1) p
    where p.what in ('generation', 'beat', 'next', 'run');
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

-- The counts for nodes that know only version 2.
create or replace function handover.counts(stages text[] default '{later,blocked,ready,started,paused,quarantined,failed,cancelled,finished}')
returns table (
    stage text, has_expired boolean, kind text, is_attached boolean, runs bigint, sleeping bigint, blocked bigint, due_since_ms bigint
) language sql as $$
    select c.stage, c.has_expired, c.kind, c.is_attached, c.runs, c.sleeping, c.blocked, c.due_since_ms from handover.counts_3(stages) c
$$;

-- Version 2 of handover.deliver_signals_3. No poll calls it any more, but a released function stays.
create or replace function handover.deliver_signals(me text, kinds text[], out names text[], out next_ms bigint) language plpgsql as $$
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
