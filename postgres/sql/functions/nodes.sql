-- The cluster and its nodes.

-- Records the first cluster's name, and refuses every other cluster.
create or replace function handover.admit(name text) returns void language plpgsql as $$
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

-- Records a session's address. Returns the address, or null, of each other session that beats.
create or replace function handover.announce(me text, my_address text) returns setof text language plpgsql as $$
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
create or replace function handover.await_previous_write(me text) returns void language plpgsql as $$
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

-- Counts a heartbeat, and lists the heartbeats of all sessions and keepers. `version` is unused, but a
-- poll that has waited for a migration still passes it.
create or replace function handover.beat(me text, version integer) returns table (session_ text, beat_ bigint) language plpgsql as $$
declare
    s record;
    low text collate "C" := '';
begin
    insert into handover.sessions as own (session, beat, beat_at) values (me, 1, now())
    on conflict (session) do update set beat = own.beat + 1, beat_at = now();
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

-- Records the kinds that a session accepts, for the nodes that have no link to it.
create or replace function handover.note_kinds(me text, accepted text[], rooms integer[]) returns void language plpgsql as $$
declare
    free text[] := array(select kind from unnest(accepted, rooms) k (kind, room) where room > 0);
begin
    update handover.sessions set kinds = accepted, free_kinds = free
    where session = me and (kinds, free_kinds) is distinct from (accepted, free);
end $$;

-- Before sessions are evicted: records how long their runs with a crash had been at work. See `Suspect::lived`.
create or replace function handover.note_lifetimes(evicted text[]) returns void language plpgsql as $$
begin
    update handover.tasks t
    set lived_ms = greatest(lived_ms, (
        select greatest(0, handover.unix_ms(beat_at) - handover.unix_ms(t.awake_at)) from handover.sessions where session = t.keeper))
    where name = any (array(
        select name from handover.tasks
        where stage = 'started' and wake_at is null and keeper = any (evicted) and held and deaths > 0 and awake_at is not null and not is_waiting
        for no key update skip locked));
end $$;
