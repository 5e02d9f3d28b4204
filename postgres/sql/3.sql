-- Version 3 of the schema. Nodes that know only version 1 or 2 keep working. Apply this file in one transaction.

do $$
begin
    perform pg_advisory_xact_lock(1751215716, 1);
    if (select version from handover.meta) <> 2 then
        raise exception 'handover: the schema is not at version 2' using errcode = 'duplicate_object';
    end if;
end $$;

---------------------------------------------------------------------------------------------------
-- Tables

alter table handover.tasks
    -- The last command: 'pause', 'cancel', or a 'resume' that no claim has followed yet.
    add command text,
    -- The version of the last command, in Unix microseconds. A command with a lower version changes nothing.
    add command_version bigint;
-- With true, the notice tells the keeper to read the run's command. With false, the run was cancelled.
alter table handover.notices add is_command boolean not null default false;

---------------------------------------------------------------------------------------------------
-- New and changed functions, copied from the folder `functions`

-- Makes failed runs wait again. The caller has locked them.
create or replace function handover.retry_runs(names text[]) returns void language plpgsql as $$
begin
    with queued as (
        update handover.tasks
        set stage = handover.waiting_stage(null, limit_key), not_before = null, error = null, delete_after = null,
            command_version = handover.next_version(command_version, 'resume'),
            retried = true, lease = null, paused = false, deaths = 0, queued_ms = default, ended_ms = null
        where name = any (names) returning limit_key
    )
    insert into handover.freed (limit_key) select distinct limit_key from queued where limit_key is not null;
    perform handover.notify();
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

-- Serves 'pause', which is a write of version 1, and one command other than 'sleep'.
create or replace function handover.command(generation bigint, r handover.request) returns handover.reply language plpgsql as $$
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
        update handover.tasks set paused = true, command = nullif(command, 'pause')
        where name = r.name and t.stage not in ('later', 'blocked', 'ready') and not is_held;
        return (r.at, 'paused', null, null, null, null, null, null)::handover.reply;
    elsif r.op = 'retry' and t.stage = 'failed' then
        perform handover.retry_runs(array[r.name]);
    elsif t.delete_after is not null then
        return (r.at, t.stage, null, t.error, null, null, null, t.output)::handover.reply;
    elsif r.more ? 'version' then
        return (r.at, handover.versioned_command(generation, r), null, t.kind, t.run, null, null, null)::handover.reply;
    elsif r.op = 'wake' and t.wake_at > clock_timestamp() and t.listens and not t.paused then
        update handover.tasks set wake_at = now() where name = r.name;
        perform handover.notify();
    elsif r.op = 'mark_paused' and t.stage = 'started' then
        update handover.tasks set paused = true, quarantine = coalesce(r.more->>'quarantine', quarantine),
            command = nullif(command, 'resume')
        where name = r.name;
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

-- Ends rows that the caller has locked.
create or replace function handover.finish(names text[], stages text[], outputs bytea[], errors text[], retentions interval[])
returns void language plpgsql as $$
declare
    has_freed boolean;
begin
    with ended as (
        update handover.tasks t
        set stage = e.stage, output = e.output, error = e.error, keeper = null, held = false,
            state = case when e.stage = 'failed' then t.state end, delete_after = clock_timestamp() + e.retention,
            wake_at = null, quarantine = null, cancelling = null, command = null, ended_ms = handover.unix_ms(clock_timestamp())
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

create or replace function handover.started_with(key text) returns bigint language plpgsql as $$
begin
    return (select count(*) from handover.tasks where stage = 'started' and limit_key = key and wake_at is distinct from handover.never());
end $$;

-- Serves a poll of a node that knows this version of the schema. The rows, by `what`:
--   'generation'  number_
--   'controls'    number_ is the version of the controls
--   'beat'        text_ is the session, number_ its counter
--   'cancelled'   text_ is the name, with run_
--   'pause', 'resume' or 'cancel'   a command for the run text_ with run_; number_ is its version
--   'clock'       number_ is the Unix time in microseconds
--   'signalled'   text_ is the name
--   'next'        number_ is the milliseconds until the next poll
--   'skipped'     number_ is the dead index entries that the search for ready runs has read
--   'run'         text_ is the name, number_ its place in the queue, with all other columns
-- While an old snapshot prevents vacuum, every started run leaves a dead entry at the head of the
-- queue. A node that has read many of them passes `priorities` and `floors` for a while, to continue
-- where it stopped.
create or replace function handover.poll_2(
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
    is_command boolean;
    commanded text[];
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
                select name from handover.tasks where name = any (commanded) and command = 'cancel' for update skip locked));
        end if;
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
    return query
    select 'run', t.name collate "default", case when t.owner is null then t.number end, t.run, t.kind collate "default",
        case when not t.is_large then t.args end, case when not t.is_large then t.args_json::text end, t.nodes, t.priority, t.retried,
        t.limit_key collate "default",
        case when n.at > resumed_count then greatest(0, handover.unix_ms(clock_timestamp()) - handover.due_ms(t.queued_ms, t.run, t.not_before)) end
    from unnest(names) with ordinality n (name, at),
        lateral (select * from handover.tasks t where t.name = n.name collate "C" limit 1) t
    order by n.at;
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
    if a_command = 'pause' then
        with dequeued as (
            update handover.tasks set stage = 'started', paused = true, wake_at = handover.never(), listens = false, awaits = null
            where name = any (names) and stage <> 'started' returning limit_key
        )
        insert into handover.freed (limit_key) select distinct limit_key from dequeued where limit_key is not null;
    elsif a_command = 'resume' then
        perform handover.resume_runs(names);
    else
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
            paused = paused or a_command = 'pause', cancelling = case when a_command = 'cancel' then retention end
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
    select keeper, paused, quarantine, cancelling, command, command_version into t from handover.tasks where name = r.name;
    if the_command = 'cancel' then
        if handover.record_commands(the_command, array[r.name], greatest(version, t.command_version), handover.retention(r.more), generation) > 0 then
            return 'busy';
        end if;
        return (select case when delete_after is null then 'run' else stage end from handover.tasks where name = r.name);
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
    op text, retention interval, names text[], runs uuid[], states text[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
set enable_sort = on set enable_bitmapscan = on as $$
declare
    unversioned text[];
    refused integer := 0;
begin
    perform handover.begin_command(seen);
    select array_agg(name) filter (where changes and not is_unversioned), array_agg(name) filter (where changes and is_unversioned),
        count(*) filter (where is_locked)
    into names, unversioned, locked
    from (
        select s.name, t.run is null and s.run = (select run from handover.tasks where name = s.name) as is_locked,
            -- Without a command, the run may be parked, and a node would take a resume for leave to lose its state.
            op = 'resume' and command is distinct from 'pause' and quarantine is null as is_unversioned,
            t.run = s.run and left(kind, 9) <> 'handover' || '.' and case op
                when 'retry' then stage = 'failed'
                else delete_after is null and cancelling is null and case op
                    when 'cancel' then true
                    when 'pause' then not paused
                    when 'resume' then paused and handover.state_of(stage, paused, quarantine, keeper) = s.state
                        and (command = 'pause' or quarantine is not null or keeper is null)
                end
            end as changes
        from unnest(names, runs, states) s (name, run, state) left join lateral (
            select run, kind, stage, paused, quarantine, keeper, delete_after, cancelling, command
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
                offer_epoch, command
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
        elsif t.command = 'pause' and not is_repeated then
            -- The claimant keeps the paused task, so the resume must reach it.
            update handover.tasks set keeper = me where name = t.name and wake_at is null and not held;
            reply.answer := 'paused';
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
            paused = row_.command is not distinct from 'pause', command = nullif(row_.command, 'resume'),
            quarantine = null, retried = false, wake_at = null, error = null, delete_after = null, ended_ms = null
        from unnest(names, leases, epochs, all_deaths, accepted_offers) c (name, lease, epoch, deaths, has_offer)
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
begin
    -- Only an end conflicts with fenced transactions, and keeps them out.
    for t in
        select q as request, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling, command
            from handover.tasks where name = q.name for no key update skip locked
        ) row_ on true where q.op in ('keep', 'release', 'sleep')
        union all
        select q, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling, command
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
                -- A command in the answer makes the node poll at once.
                reply := (r.at, 'holds', r.epoch, case when r.op = 'keep' then nullif(t.command, 'resume') end, null, null, null, null);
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

-- The `wake_at` of a run that was paused in the queue. Such a run has the stage 'started', so that
-- listings show it as paused, but does not count against its limit.
create or replace function handover.never() returns timestamptz language sql immutable as $$
    select timestamptz '9999-01-01Z'
$$;

---------------------------------------------------------------------------------------------------
-- The version

update handover.meta set version = 3;
